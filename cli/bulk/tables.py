"""Finds the table of `write_dataset` that a loaded row falls into, so that it gets its format."""

from __future__ import annotations

from collections.abc import Iterable, Set
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from dynamo_ray.add_ons.keys import COLUMNS_PREFIX
from dynamo_ray.add_ons.rows.encoding import Decoder
from dynamo_ray.add_ons.rows.records import codec_in
from dynamo_ray.add_ons.rows.stored_rows import SAMPLE_KEYS, codec_of, first_codecs, is_row
from dynamo_ray.client import bulk_write
from dynamo_ray.client.retries import retried
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.errors import OperationTimeoutError, UnavailableError

from .. import render
from ..keys.object_text import MAGIC
from .dump_rows import ORDINARY_FIELDS

if TYPE_CHECKING:
    from dynamo_ray.add_ons.rows.catalog import Format
    from dynamo_ray.add_ons.rows.loading import RowConverter
    from dynamo_ray.client.async_client import AsyncClient

WRITABLE = ("json", "objects", "msgpack", "cloudpickle")  # the codecs that need no user's code
PICKLE = b"\x80"
UNKNOWN = "the records of tables cannot be read now, so rows are stored as they are in the file"


class Table:
    """A table as the destination of rows. Its methods raise ValueError if one does not fit."""

    def __init__(self, prefix: bytes, found: Format, codecs: Set[str]) -> None:
        self.prefix, self.format = prefix, found
        self.codecs = codecs  # those that its rows look like, if that is known
        self._name = f"the table {prefix.decode(errors='replace')!r}"
        self._converter: RowConverter | None = None

    @property
    def converter(self) -> RowConverter:
        if self._converter is None:
            if self.format.codec not in WRITABLE:
                raise ValueError(
                    f"{self._name} was written with a class as its codec, or by an earlier release,"
                    " so `load` cannot give rows its format; write them with write_dataset"
                )
            try:
                from dynamo_ray.add_ons.rows.loading import RowConverter
            except ImportError as error:
                raise ValueError(f"rows of {self._name} need numpy; install it") from error
            self._converter = RowConverter(self.format)
        return self._converter

    def row_value(self, row: dict[str, Any], is_json: bool) -> bytes:
        if row.keys() >= ORDINARY_FIELDS and not self.format.columns.keys() >= ORDINARY_FIELDS:
            raise ValueError(f"the row has a dump's columns; keep only those of {self._name}")
        return self.converter.value(row, is_json)

    def value_for(self, value: bytes) -> bytes:
        """Return the stored form of a cell or file that is to be a whole row."""
        if value.startswith(MAGIC) and self.format.codec in ("objects", "custom", ""):
            return value
        if (row := _row_in(value)) is None:
            raise ValueError(
                f"the key is in {self._name}, but the value is no row; load whole rows, or use"
                " another --prefix"
            )
        return self.row_value(row, is_json=True)

    def mixture(self, value: bytes) -> str:
        """Return why a dumped value is refused, if it is a row of this table in another codec."""
        if not self.codecs or not (codec := codec_of(value)) or codec in self.codecs:
            return ""
        if not is_row(value, self.prefix, self.format.columns.keys()):
            return ""
        return (
            f"the row has the codec {codec}, but {self._name} has {min(self.codecs)}; drop that"
            " table first, use another --prefix, or load the rows' columns with --key"
        )

    def owns(self, names: Set[str]) -> bool:
        """Return whether a row with these columns, whose key has the prefix, is the table's."""
        # A table without a prefix shares the cluster with all other keys.
        return bool(self.prefix) or 2 * len(self.format.columns.keys() & names) > len(names)


class Tables:
    """The tables that the keys of a load with `prefix` may fall into."""

    def __init__(self, tables: Iterable[Table] = (), prefix: bytes = b"") -> None:
        self._tables = {one.prefix: one for one in tables if one.prefix or not prefix}
        self._prefixes = tuple(self._tables)
        self._dumped: dict[bytes, str] = {}  # the codecs of the tables that a dump records

    def __bool__(self) -> bool:
        return bool(self._tables)

    def of(self, key: bytes, row: dict[str, Any] | None) -> Table | None:
        """Return the table of a key, if any. `row` is the whole row, if that is to be stored."""
        table = self._nearest(key)
        return table if table and table.owns((row or {}).keys()) else None

    def note_dumped(self, prefix: bytes, record: bytes) -> None:
        self._dumped[prefix] = codec_in(record)

    def mixture(self, key: bytes, value: bytes) -> str:
        """Return the reason to refuse a dumped value that its table's codec cannot read, or ""."""
        if not (table := self._nearest(key)) or not (why := table.mixture(value)):
            return ""
        # A dump that records the same codec, or a nested table, has the value where it belongs.
        inner = (one for one in self._dumped if len(one) > len(table.prefix))
        is_same = self._dumped.get(table.prefix) and not table.format.is_guessed
        return "" if is_same or key[:-1].startswith((*inner,)) else why

    def _nearest(self, key: bytes) -> Table | None:
        if not self._prefixes or not key[:-1].startswith(self._prefixes):
            return None
        return self._tables[max(filter(key[:-1].startswith, self._prefixes))]


async def tables_for(client: AsyncClient, prefix: bytes) -> Tables:
    backoff = Backoff(bulk_write.RETRY_FIRST_S)
    return await retried(partial(_tables, client, prefix), backoff, bulk_write.RETRY_FOR_S)


async def _tables(client: AsyncClient, prefix: bytes) -> Tables:
    try:
        if not [key async for key in client.exact.keys(COLUMNS_PREFIX, limit=1)]:
            return Tables()
        from dynamo_ray.add_ons.rows import catalog  # loads pyarrow

        found = await catalog.formats(client, prefix)
    except UnavailableError, OperationTimeoutError:
        # Ordinary keys stay writable in an outage, unless they seem to be rows that are not JSON.
        async for _, one in client.scan(prefix, limit=SAMPLE_KEYS, partial=True):
            if any(value.startswith((MAGIC, PICKLE)) for value in one.values):
                raise
        render.log(f"degraded: {UNKNOWN}", "yellow")
        return Tables()
    return Tables([Table(*one, await _codecs(client, *one)) for one in found.items()], prefix)


async def _codecs(client: AsyncClient, prefix: bytes, found: Format) -> set[str]:
    if found.codec in WRITABLE and not found.is_guessed:
        return {found.codec}
    return await first_codecs(client, prefix, found.columns.keys())


def _row_in(value: bytes) -> dict[str, Any] | None:
    with suppress(ValueError, RecursionError):
        if isinstance(row := Decoder().decode(value.decode()), dict):
            return row
    return None
