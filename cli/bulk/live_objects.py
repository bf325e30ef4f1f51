"""Checks, before `load` writes a dump, that it mixes no object of several keys with a live one.

`load` writes key by key. If it set back the root of a LangGraph thread (add_ons/keys.py), the later
parts would stay, and clash with those that the thread writes next.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

from dynamo_ray.add_ons.keys import COLUMNS_PREFIX, KeyKind, data_prefixes, kind_of
from dynamo_ray.add_ons.rows.records import codec_in, columns_in
from dynamo_ray.add_ons.rows.stored_rows import codec_of, first_codecs, is_row
from dynamo_ray.admin.add_ons import set_keys
from dynamo_ray.admin.backup_parts import parts_named_by
from dynamo_ray.admin.backup_tables import united_types
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.bulk_write import Item
from dynamo_ray.errors import BatchError

from ..exits import CommandError, Exit

WAYS_OUT = (
    "so nothing was loaded; delete it first ({}), leave its rows out, or set it back with"
    " `dynamo-ray backup restore --overwrite`"
)
THREAD, SET = ("LangGraph thread", "with delete_thread"), ("first_seen set", "with forget_seen")
OBJECTS = {
    KeyKind.HEAD: THREAD,
    KeyKind.ITEM: ("LangGraph store item", "with the store's delete"),
    KeyKind.SET_ID: SET,
    KeyKind.SET_LOG: SET,
}


class LiveObjects:
    """Pass all exact keys of a dump to `check`, and then call `finish`, outside `loop`'s thread."""

    def __init__(
        self,
        client: AsyncClient,
        loop: asyncio.AbstractEventLoop,
        timeout_s: float | None,
        if_absent: bool,
        renames: bool,
    ) -> None:
        self.types: dict[bytes, bytes] = {}
        """The column types to load in place of the dumped ones, since live rows need them too."""
        self._client, self._exact, self._loop = client, client.exact, loop
        self._timeout_s, self._if_absent, self._renames = timeout_s, if_absent, renames
        self._areas: set[bytes] = set()  # the prefixes of the parts of threads without a live root
        self._parts: set[bytes] = set()  # the dumped parts of threads
        self._records: dict[bytes, tuple[bytes, bytes | None]] = {}  # table: (dumped, live)

    def check(self, items: Iterable[Item]) -> None:
        """Raise CommandError if one of these items would damage a live object, or be unreadable."""
        dumped: dict[bytes, bytes] = {}
        for item in items:
            kind = kind_of(key := bytes(item.key))
            if kind is KeyKind.ITEM and self._renames and _has_parts(key, item.value):
                raise CommandError(
                    Exit.REFUSED,
                    f"the large LangGraph store item {_quoted(key)} would be unreadable under this"
                    " new name, so nothing was loaded; omit --prefix, or leave its rows out",
                )
            if kind is KeyKind.THREAD_DATA:
                self._parts.add(key)
            elif kind in OBJECTS or key.startswith(COLUMNS_PREFIX):
                dumped[key] = item.value
        if not dumped:
            return
        found = self._call(self._exact.get_many([*dumped], timeout_s=self._timeout_s))
        for key, value in dumped.items():
            if key.startswith(COLUMNS_PREFIX):
                self._records[key.removeprefix(COLUMNS_PREFIX)] = value, found[key].value
            if (live := found[key].value) is None:
                self._areas.update(data_prefixes(key, value))
            elif live != value and not self._if_absent:
                self._check_replacing(key, live, value)

    def finish(self, items: Callable[[], Iterable[Item]]) -> None:
        """Raise CommandError if a dumped thread or table clashes with the live keys within it.

        `items` reads the dump's ordinary keys again.
        """
        for table, (dumped, live) in self._records.items():
            if (table or live) and codec_in(dumped) and not codec_in(live):
                self._check_rows(table, dumped, columns_in(live or dumped), items())
        for prefix in sorted({area.partition(b"/")[0] for area in self._areas}):
            self._call(self._check_leftovers(prefix + b"/data/"))

    def _check_replacing(self, key: bytes, live: bytes, dumped: bytes) -> None:
        if (kind := kind_of(key)) is None:
            if (both := united_types(dumped, live)) is None:
                has_other_codec = len({codec_in(dumped), codec_in(live)} - {""}) > 1
                what = "codec" if has_other_codec else "type of a column"
                way = "use --prefix" if has_other_codec else "leave that row of the dump out"
                raise CommandError(
                    Exit.REFUSED,
                    f"the {what} in {_quoted(key)} differs from the dump's, so nothing was loaded;"
                    f" delete the table's rows and that exact key first, or {way}",
                )
            self.types[key] = both
        elif _has_parts(key, live) or _has_parts(key, dumped):
            name, how = OBJECTS[kind]
            raise CommandError(
                Exit.REFUSED,
                f"the {name} with the key {_quoted(key)} differs from the dump's, and a load would"
                f" mix the two, {WAYS_OUT.format(how)}",
            )

    def _check_rows(
        self, table: bytes, record: bytes, columns: set[str], items: Iterable[Item]
    ) -> None:
        if not (codecs := self._call(first_codecs(self._client, table, columns, self._records))):
            return
        if (codec := codec_in(record)) == "custom":  # only its rows tell what it writes
            inner = tuple(one for one in self._records if one != table and one.startswith(table))
            own = (
                x.value for x in items if x.key.startswith(table) and not x.key.startswith(inner)
            )
            codec = next((codec_of(one) for one in own if is_row(one, table, columns)), "")
        if codec and codec not in codecs:
            raise CommandError(
                Exit.REFUSED,
                f"the rows of the table {_quoted(table)} have another codec than the dump's, so"
                " nothing was loaded; drop the table with delete_prefix first, or use --prefix",
            )

    async def _check_leftovers(self, prefix: bytes) -> None:
        async for key in self._exact.keys(prefix, timeout_s=self._timeout_s):
            *area, rest = key.split(b"/", 4)
            is_later = rest != b"renewed" and key not in self._parts
            if is_later and b"/".join([*area, b""]) in self._areas:
                raise CommandError(
                    Exit.REFUSED,
                    f"a dumped LangGraph thread has left later parts, such as {_quoted(key)}, and a"
                    f" load would mix the two, {WAYS_OUT.format(THREAD[1])}",
                )

    def _call[T](self, reading: Coroutine[Any, Any, T]) -> T:
        try:
            return asyncio.run_coroutine_threadsafe(reading, self._loop).result()
        except BatchError as error:
            raise CommandError(
                Exit.FAILED, f"cannot check what the dump would replace ({error}); try again"
            ) from error


def _has_parts(key: bytes, value: bytes) -> bool:
    """Return whether replacing this value, or writing it over another, can mix two objects."""
    if (kind := kind_of(key)) is KeyKind.SET_LOG:  # a segment never changes; an older checksum fits
        return not key.endswith((set_keys.CHECKSUM, set_keys.VOID))
    if kind is KeyKind.HEAD:  # even one of a newer format
        return bool(data_prefixes(key, value))
    parts = parts_named_by(key, value)
    return parts is not None and bool(parts.named)


def _quoted(key: bytes) -> str:
    return repr(key.decode(errors="replace"))
