"""Reads a dump to its end before `load` writes any of it, and regroups its siblings."""

import json
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from tempfile import SpooledTemporaryFile
from typing import Any

import msgpack

from dynamo_ray.add_ons.keys import COLUMNS_PREFIX
from dynamo_ray.add_ons.rows.stored_rows import codec_of
from dynamo_ray.client.bulk_write import BulkInput, Item, Omitted, Refusal, read_chunk

from ..exits import CommandError, Exit
from .csv_dump import field_of
from .dump_rows import KEYS, VALUES, DumpError, DumpItem, ExactKey, Origin, PairItem
from .inputs import Source
from .items import EXPIRED, ONLY_VALUES
from .live_objects import LiveObjects
from .tables import Tables

IN_MEMORY_BYTES = 16 * 1024 * 1024
MIXED = (
    "the input has dumped rows of both ordinary and exact keys, which would all become exact; "
    "leave out --exact and --db, and load what `dump --exact` has written separately"
)
LOCKS = (
    "locks that were held at the dump, which are not loaded; to keep fencing numbers rising in"
    " another cluster, restore a backup instead"
)
SOME_SIBLINGS = "keys that get only some of their dumped siblings, in place of all their values"


@dataclass(slots=True)
class _Siblings:
    """The rows that have been read for a key with several values."""

    dump: int
    count: int
    positions: set[int] = field(default_factory=set)
    hashes: set[int] = field(default_factory=set)
    waiting: list[DumpItem] = field(default_factory=list)  # for the others

    def is_replaced_by(self, item: DumpItem) -> bool:
        # A header alone proves nothing, because sorting may have put it between two siblings.
        is_other = item.sibling in self.positions or item.siblings != self.count
        return item.dump != self.dump and is_other


class WholeDump(Source):
    """A source that holds back the items of `source` from its first dumped row to its end.

    It does so for rows that may be cut from a dump, too. `stored` reads what those would replace.
    `objects` checks the dump's exact keys against the cluster's, and `tables` its ordinary ones.
    """

    def __init__(
        self,
        source: Source,
        clock: Callable[[], int],
        is_exact: bool = False,
        stored: Callable[[list[bytes]], Iterable[tuple[bytes, bytes]]] | None = None,
        objects: LiveObjects | None = None,
        tables: Tables | None = None,
    ) -> None:
        super().__init__(source.total)
        self._clock, self._is_exact, self._stored = clock, is_exact, stored
        self._source, self.notes, self._objects = source, source.notes, objects
        self._tables = tables or Tables()
        self._share = 1.0  # of the items read, those that have been passed on
        self._siblings: dict[bytes, _Siblings] = {}

    @property
    def done(self) -> float:
        return self._source.done * self._share

    def __iter__(self) -> Iterator[BulkInput]:
        items = iter(self._source)
        for first in items:
            is_doubtful = isinstance(first, PairItem) and not first.is_asked_for
            if isinstance(first, DumpItem) or is_doubtful:
                for item in self._held_back(chain([first], items)):
                    yield from self._grouped(item) if isinstance(item, DumpItem) else [item]
            else:
                yield first
        for group in self._siblings.values():
            yield from self._released(group)
        if some := sum(len(one.positions) < one.count for one in self._siblings.values()):
            self.notes[SOME_SIBLINGS] = some

    def _held_back(self, items: Iterator[BulkInput]) -> Iterator[BulkInput]:
        sizes, origins = list[int](), set[Origin]()
        try:
            with SpooledTemporaryFile(IN_MEMORY_BYTES) as file:
                while chunk := read_chunk(items):
                    origins.update(one.origin for one in chunk if isinstance(one, DumpItem))
                    if origins >= {Origin.ORDINARY, Origin.EXACT}:
                        raise DumpError(MIXED)
                    self._check_pairs(chunk)
                    for one in self._exact_items(chunk):
                        if one.key.startswith(COLUMNS_PREFIX):
                            self._tables.note_dumped(one.key[len(COLUMNS_PREFIX) :], one.value)
                    if self._objects:
                        self._objects.check(self._exact_items(chunk))
                    rows = list(map(_as_row, chunk))
                    sizes.append(file.write(msgpack.packb(rows, unicode_errors="surrogatepass")))

                def chunks() -> Iterator[list[BulkInput]]:
                    file.seek(0)
                    for size in sizes:
                        rows = msgpack.unpackb(file.read(size), unicode_errors="surrogatepass")
                        yield [*map(_from_row, rows)]

                if self._objects:
                    self._objects.finish(lambda: _ordinary(chain.from_iterable(chunks())))
                for done, chunk in enumerate(chunks(), 1):
                    self._share = done / len(sizes)
                    yield from self._unmixed(chunk)
        except OSError as error:
            raise CommandError(
                Exit.FAILED,
                f"the dump cannot be kept in a temporary file while it is checked ({error}); set "
                "TMPDIR to a folder with room for it",
            ) from error

    def _exact_items(self, chunk: list[BulkInput]) -> Iterator[DumpItem]:
        for one in chunk:
            if isinstance(one, DumpItem) and (self._is_exact or isinstance(one.key, ExactKey)):
                yield one

    def _unmixed(self, chunk: list[BulkInput]) -> list[BulkInput]:
        """Return `chunk` with a refusal for each row that would mix two codecs in a table."""
        faults = {
            at: (one, why)
            for at, one in enumerate(chunk if self._tables else ())
            if isinstance(one, DumpItem) and not isinstance(one.key, ExactKey)
            if (why := self._tables.mixture(one.key, one.value))
        }
        keys = [*{one.key for one, _ in faults.values()}]
        # If the key has such a value already, the dump only shows the cluster as it is.
        live = {(k, codec_of(v)) for k, v in self._stored(keys)} if keys and self._stored else ()
        for at, (one, why) in faults.items():
            if (one.key, codec_of(one.value)) not in live:
                chunk[at] = Refusal(f"the key {one.key.decode(errors='replace')!r}", why)
        return chunk

    def _check_pairs(self, chunk: list[BulkInput]) -> None:
        keys = [one.key for one in chunk if isinstance(one, PairItem) and not one.is_asked_for]
        for key, value in self._stored(keys) if keys and self._stored else ():
            if not _is_whole_pair(value):
                raise DumpError(
                    f"a whole row would replace the value of {key.decode(errors='replace')!r}; "
                    f"{ONLY_VALUES}; to store whole rows as JSON, pass --key key"
                )

    def _grouped(self, item: DumpItem) -> Iterator[BulkInput]:
        """Yield a key's rows once all its siblings have been read."""
        group = self._siblings.pop(item.key, None)
        if group and (item.siblings == 1 or group.is_replaced_by(item)):
            yield from self._released(group)
            group = None
        if item.siblings == 1:
            yield self._checked(item)
            return
        group = self._siblings[item.key] = group or _Siblings(item.dump, item.siblings)
        group.positions.add(item.sibling)
        group.waiting.append(item)
        if len(group.positions) >= group.count:
            yield from self._released(group)

    def _released(self, group: _Siblings) -> Iterator[BulkInput]:
        """Yield the waiting rows. A key's first row replaces the stored values."""
        # Nodes date each write, so the latest sibling goes last. An exact key takes only the first.
        rows, group.waiting = group.waiting, []
        rows.sort(key=lambda one: (one.wall_ms, one.sibling), reverse=self._is_exact)
        for item in map(self._checked, rows):
            if not isinstance(item, Item):
                yield item
            elif (code := hash((item.value, item.expiry_ms))) in group.hashes:
                yield Omitted(repr(item.key))
            else:
                group.hashes.add(code)
                yield Item(item.key, item.value, len(group.hashes) > 1, item.expiry_ms)

    def _checked(self, item: DumpItem) -> BulkInput:
        if 0 < item.expiry_ms <= self._clock():
            self.notes[EXPIRED] += 1
            return Omitted(repr(item.key))
        is_exact = self._is_exact or isinstance(item.key, ExactKey)
        if is_exact and item.expiry_ms and _is_lock(item):
            self.notes[LOCKS] += 1
            return Omitted(repr(item.key))
        if is_exact and self._objects and (types := self._objects.types.get(bytes(item.key))):
            return Item(item.key, types, False, item.expiry_ms)
        return item


def _is_whole_pair(value: bytes) -> bool:
    """Return whether a stored value is what an earlier load of such a table has left."""
    with suppress(ValueError, RecursionError):
        if isinstance(row := json.loads(value), dict):
            names = set(map(field_of, row))
            return bool(names & KEYS and names & VALUES)
    return False


def _is_lock(item: Item) -> bool:
    from dynamo_ray.admin.exact import is_lock  # loads pyarrow

    return is_lock(bytes(item.key), item.value, item.expiry_ms)


def _ordinary(items: Iterable[BulkInput]) -> Iterator[DumpItem]:
    return (x for x in items if isinstance(x, DumpItem) and not isinstance(x.key, ExactKey))


def _as_row(item: BulkInput) -> tuple[Any, ...]:
    if not isinstance(item, DumpItem):
        return item
    more = item.sibling, item.siblings, item.wall_ms, item.dump
    return *item, *more, isinstance(item.key, ExactKey)


def _from_row(row: list[Any]) -> BulkInput:
    if isinstance(row[0], str):
        return Refusal(*row)
    fields, more = row[: len(Item._fields)], row[len(Item._fields) :]
    if not more:
        return Item(*fields)
    item = DumpItem(ExactKey(fields[0]) if more.pop() else fields[0], *fields[1:])
    item.sibling, item.siblings, item.wall_ms, item.dump = more
    return item
