"""Reads the exact keys for a backup or a dump, so that each object of several keys is whole.

A scan reads each key at another time, so it could save a root with the parts of another moment.
Therefore the keys are listed first. Each object is then read on its own (backup_parts.py), and kept
in a temporary file. At last the scan reads all other keys, and takes the objects' from that file.

A table's column types are stored before its rows and deleted after them. So they are read both
before and after the ordinary keys.
"""

import heapq
from bisect import bisect_right
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from operator import itemgetter
from tempfile import SpooledTemporaryFile
from typing import Any, NamedTuple

from dynamo_ray.add_ons.keys import (
    COLUMNS_PREFIX,
    KeyKind,
    composite_of_part,
    composite_of_root,
    kind_of,
)
from dynamo_ray.admin.add_ons import set_keys
from dynamo_ray.admin.backup_parts import (
    DEFAULT_PREFIX,
    Parts,
    is_written_part,
    parts_named_by,
    void_marker_of,
)
from dynamo_ray.admin.backup_tables import united_types
from dynamo_ray.admin.exact import (
    BATCH_BYTES,
    BATCH_KEYS,
    OPTIONS,
    PAUSE_S,
    RETRY_FOR_S,
    Values,
    keys_of,
    pages_of,
    parts_of,
)
from dynamo_ray.admin.scan import Reader
from dynamo_ray.admin.tasks import LimitedTasks
from dynamo_ray.client.ranges import ScanCursor
from dynamo_ray.client.retries import retried
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.batches import batches_of
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.scan.listing import ExactColumns, ExactRow
from dynamo_ray.errors import BackupError, OperationTimeoutError, UnavailableError

CONCURRENCY = 8
ATTEMPTS = 100  # to read an object between two of its rewrites
OUTAGE_RETRY_S = 1.0  # short, because a backup in an outage may do without exact keys
IN_MEMORY_BYTES = 16 * 1024 * 1024
UNLISTED_BYTES = 256 * 1024  # the assumed size of a part that is newer than the listing
ENDED_MS = 1  # the lifetime of a key that outlives its TTL by the margin for clock drift


class _Kept(NamedTuple):
    key: bytes
    offset: int
    size: int
    version: int
    left_ms: int


def is_in_object(key: bytes) -> bool:
    return kind_of(key) is not None and bool(composite_of_root(key) or composite_of_part(key))


class ExactScan:
    """Call `list_partition` for each partition, then `read_objects`, then `columns` for each.

    If ordinary keys are saved too, call `read_tables` before those are read, and the rest after.

    To skip partitions whose votes are lost, pass a set as `lost`, which gets their numbers.
    """

    def __init__(self, session: Session, reader: Reader, lost: set[int] | None = None) -> None:
        self._session, self._reader, self._lost = session, reader, lost
        self._values, self._partitions = Values(session), reader.config.settings.partitions
        self._used: set[int] = set()  # the partitions that have keys
        self._without_logs: set[int] = set()  # those in which a get could not vote
        self._is_incomplete = False  # some partitions are lost, so each key is saved as it is
        self._sizes: dict[bytes, int] = {}  # of the listed keys of objects, until they are kept
        self._understood: set[bytes | None] = set()  # the objects whose root names their parts
        self._unknown: set[bytes | None] = set()  # those whose root has some other value
        self._prefixes = {DEFAULT_PREFIX}  # those that LangGraph is known to use
        self._tables: dict[bytes, ExactRow] = {}  # column types, as they were at first
        self._unread_tables: Exception | None = None  # why those are unknown
        self._lacks_types = False  # they are unknown, and a table has been listed
        self._kept = defaultdict[int, list[_Kept]](list)
        self._file = SpooledTemporaryFile(IN_MEMORY_BYTES)  # noqa: SIM115

    def close(self) -> None:
        self._file.close()

    async def read_tables(self, wanted: Callable[[bytes], bool] = bool) -> None:
        """Read the column types with `wanted` keys that an earlier call has not found."""
        try:
            for_s = OUTAGE_RETRY_S if self._reader.missing_names else RETRY_FOR_S
            listed = await self._listed(COLUMNS_PREFIX, for_s)
            keys = [key for key in listed if wanted(key) and key not in self._tables]
            for partition in {partition_of(key, self._partitions) for key in keys}:
                if await self._reader.has_lost_logs(partition):
                    self._without_logs.add(partition)
            self._tables |= {row.key: row async for rows in self._rows(keys) for row in rows}
        except (UnavailableError, OperationTimeoutError) as error:
            if self._lost is None:
                raise
            self._unread_tables = error

    async def list_partition(self, partition: int) -> None:
        majority = self._reader.config.settings.n // 2 + 1
        async for page in pages_of(self._reader, partition, self._lost):
            if page.keys:
                self._used.add(partition)
                self.add_listed(page.sizes(majority))
        if partition in self._used and await self._reader.has_lost_logs(partition):
            self._without_logs.add(partition)

    def add_listed(self, sizes: Mapping[bytes, int]) -> None:
        """Note the objects among some keys, given the sizes of their values."""
        self._sizes.update((key, sizes[key]) for key in filter(is_in_object, sizes))
        if self._unread_tables and any(key.startswith(COLUMNS_PREFIX) for key in sizes):
            self._lacks_types = True

    async def read_objects(self, keeps_leftovers: bool = False) -> None:
        """Read the listed objects. Parts without a root are left out, unless asked for."""
        self._is_incomplete = bool(self._lost)
        if self._is_incomplete:
            return
        await self._keep_tables()
        roots = set(filter(composite_of_root, self._sizes))
        if not keeps_leftovers and any(kind_of(key) is KeyKind.SET_LOG for key in self._sizes):
            roots.update(await self._listed(set_keys.ID_PREFIX))  # a set may have begun meanwhile
        async with LimitedTasks(CONCURRENCY) as tasks:
            async for rows in self._rows(sorted(roots)):
                for row in rows:
                    named = parts_named_by(row.key, row.value)
                    if named:
                        self._prefixes.add(row.key.partition(b"/")[0])
                    if named and (named.named or named.prefix):
                        await tasks.start(self._read_object(row))
                    else:
                        self._keep(row, named, [])
        others = [
            key
            for key in self._sizes
            if key not in roots
            and not (self._is_ours(key) and composite_of_part(key) in self._understood)
        ]
        self._add(await self._spooled(others if keeps_leftovers else await self._needed(others)))

    async def columns(self, partition: int) -> AsyncGenerator[ExactColumns]:
        """Yield a partition's exact keys that have a value, in order."""
        kept = sorted(self._kept.pop(partition, ()))
        if partition in self._used:
            async for keys in keys_of(self._reader, partition, self._lost):
                plain = keys if self._is_incomplete else [x for x in keys if not self.keeps(x)]
                page = await self._read(plain, partition)
                if end := bisect_right(kept, keys[-1], key=itemgetter(0)):
                    for merged in _pages(heapq.merge(page.rows(), map(self._row, kept[:end]))):
                        yield merged
                    del kept[:end]
                else:
                    yield page
        for page in _pages(map(self._row, kept)):
            yield page

    def keeps(self, key: bytes) -> bool:
        """Return whether `read_objects` decides what is saved of a key."""
        return key in self._tables or is_in_object(key)

    async def _keep_tables(self) -> None:
        if self._unread_tables and self._lacks_types:
            raise self._unread_tables
        now = {row.key: row async for rows in self._rows([*self._tables]) for row in rows}
        for key, first in self._tables.items():
            last = now.get(key, first)
            if (both := united_types(first.value, last.value)) is None:
                table = key.removeprefix(COLUMNS_PREFIX).decode(errors="replace")
                raise BackupError(
                    f"the column types of the table {table!r} changed while its rows were read;"
                    " try again"
                )
            self._add([self._spool(last._replace(value=both))])

    async def _read_object(self, root: ExactRow) -> None:
        for _ in range(ATTEMPTS):
            if (parts := parts_named_by(root.key, root.value)) is None:
                return self._keep(root, None, [])
            found = await self._spooled(parts.named)
            if parts.prefix:
                found += await self._spooled(parts.choose(await self._listed(parts.prefix)))
            elif len(found) == len(parts.named):
                return self._keep(root, parts, found)
            if not (again := [row async for rows in self._rows([root.key]) for row in rows]):
                return None  # it has been deleted
            now = parts_named_by(root.key, again[0].value)
            if now is not None and now.identity == parts.identity:
                return self._keep(root, parts, found)
            root = again[0]
        raise BackupError(
            f"{root.key.decode(errors='replace')!r} was rewritten during each of {ATTEMPTS}"
            " attempts to read it with its parts; try again, or pause the program that rewrites it"
        )

    async def _needed(self, parts: list[bytes]) -> list[bytes]:
        """Return the parts that are not left over from a deleted or expired object."""
        # A log without its set's id shows that the set is damaged, unless it is being deleted.
        logs = {key: void_marker_of(key) for key in parts if kind_of(key) is KeyKind.SET_LOG}
        void = {row.key async for rows in self._rows(sorted({*logs.values()})) for row in rows}
        return [
            key
            for key in parts
            if not self._is_ours(key)
            or composite_of_part(key) in self._unknown
            or (key in logs and logs[key] not in void)
        ]

    def _is_ours(self, part: bytes) -> bool:
        """Return whether an add-on has certainly written a key that is named like a part."""
        if kind_of(part) is KeyKind.SET_LOG:
            return True
        return part.partition(b"/")[0] in self._prefixes and is_written_part(part)

    def _keep(self, root: ExactRow, named: Parts | None, parts: list[_Kept]) -> None:
        (self._unknown if named is None else self._understood).add(composite_of_root(root.key))
        self._add([self._spool(root), *parts])

    def _add(self, kept: list[_Kept]) -> None:
        for one in kept:
            self._sizes.pop(one.key, None)
            self._kept[partition_of(one.key, self._partitions)].append(one)

    async def _listed(self, prefix: bytes, for_s: float = RETRY_FOR_S) -> list[bytes]:
        cursor, keys = ScanCursor(prefix), list[bytes]()
        more = partial(cursor.keys, self._session, 0, OPTIONS.timeout_s, True)
        while page := await retried(more, Backoff(PAUSE_S), for_s, (OperationTimeoutError,)):
            keys += page
        return keys

    async def _rows(self, keys: Sequence[bytes]) -> AsyncGenerator[list[ExactRow]]:
        groups = defaultdict[int | None, list[bytes]](list)
        for key in keys:
            groups[partition_of(key, self._partitions) if self._without_logs else None].append(key)
        for partition, group in groups.items():
            for some in parts_of(group, [self._sizes.get(key, UNLISTED_BYTES) for key in group]):
                yield (await self._read(some, partition)).rows()

    async def _read(self, keys: list[bytes], partition: int | None) -> ExactColumns:
        if partition is not None and partition in self._without_logs:
            read: Sequence[tuple[Any, ...]] = await self._reader.peek(partition, keys)
        else:
            read = await self._values.get_tuples(keys)
        versions, found, left_ms = ([*map(itemgetter(at), read)] for at in (-3, -2, -1))
        is_live = [x is not None and ms != ENDED_MS for x, ms in zip(found, left_ms, strict=True)]
        return ExactColumns(keys, found, versions, left_ms).where(is_live)

    async def _spooled(self, keys: Sequence[bytes]) -> list[_Kept]:
        return [self._spool(row) async for rows in self._rows(keys) for row in rows]

    def _spool(self, row: ExactRow) -> _Kept:
        with _temporary_file():
            offset = self._file.seek(0, 2)
            return _Kept(row.key, offset, self._file.write(row.value), row.version, row.left_ms)

    def _row(self, kept: _Kept) -> ExactRow:
        with _temporary_file():
            self._file.seek(kept.offset)
            return ExactRow(kept.key, self._file.read(kept.size), kept.version, kept.left_ms)


def _pages(rows: Iterable[ExactRow]) -> Iterator[ExactColumns]:
    for batch in batches_of(((row, len(row.value)) for row in rows), BATCH_KEYS, BATCH_BYTES):
        yield ExactColumns(*zip(*batch, strict=True))


@contextmanager
def _temporary_file() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise BackupError(
            f"LangGraph's data and first_seen's sets cannot be kept in a temporary file ({error});"
            " set TMPDIR to a folder with room for them"
        ) from error
