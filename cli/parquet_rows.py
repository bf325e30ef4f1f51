"""Reads and writes Parquet for `load` and `dump`. Imported lazily, because pyarrow loads slowly."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import datetime, time
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from dynamo_ray.client.bulk_write import BulkInput, Refusal

from .exits import CommandError, Exit
from .inputs import Source
from .items import DUMP_SCHEMA, NAMELESS, Columns, Converter, SizeLimits
from .text_files import READ_ERRORS, InputFile

PARQUET_ROWS = 256
MAGIC = b"PAR1"
ZONES = re.compile(r"tz=([^\]]+)")
FORMAT_KEY, EXACT_KEY = b"dynamo_ray", b"dynamo_ray.exact"
SCHEMA = pa.schema(
    [
        pa.field("key", pa.binary(), nullable=False),
        pa.field("value", pa.binary(), nullable=False),
        pa.field("sibling", pa.int32(), nullable=False),
        pa.field("siblings", pa.int32(), nullable=False),
        pa.field("wall_ms", pa.int64(), nullable=False),
    ],
    metadata={FORMAT_KEY: DUMP_SCHEMA.encode()},
)
EXACT_SCHEMA = pa.schema(
    [
        *list(SCHEMA)[:2],
        pa.field("version", pa.int64(), nullable=False),
        pa.field("expiry_ms", pa.int64(), nullable=False),
    ],
    metadata={**SCHEMA.metadata, EXACT_KEY: b"true"},
)


class ParquetSource(Source):
    def __init__(self, opened: InputFile, columns: Columns, bounds: SizeLimits) -> None:
        if not opened.head.startswith(MAGIC):  # check before copying a pipe to a temporary file
            raise CommandError(
                Exit.FAILED,
                f"{opened.name} cannot be read: not a Parquet file; name its format with --format",
            )
        try:
            self._file = pq.ParquetFile(opened.seekable(), page_checksum_verification=True)
        except (pa.ArrowException, *READ_ERRORS) as error:
            raise CommandError(
                Exit.FAILED,
                f"{opened.name} cannot be read: {error}; if the file is corrupt or incomplete, "
                "copy or export it again",
            ) from error
        super().__init__(self._file.metadata.num_rows)
        metadata = self._file.schema_arrow.metadata or {}
        is_dump = metadata.get(FORMAT_KEY) == DUMP_SCHEMA.encode()
        names = self._file.schema_arrow.names
        columns.check_unique(names)
        if is_dump:
            columns = columns.of_dump(EXACT_KEY in metadata)
        self._columns = columns.resolve(names)
        self._converter = Converter(self._columns, bounds, self.notes)
        if self._columns.value is None and len(self._wanted()) < len(names):
            self.notes[NAMELESS] = 0
        for name in self._wanted():
            _check_zones(name, self._file.schema_arrow.field(name).type)

    def __iter__(self) -> Iterator[BulkInput]:
        try:
            for batch in self._file.iter_batches(PARQUET_ROWS, columns=self._wanted()):
                for row in _rows(batch):
                    self._done += 1
                    where = f"row {self._done}"
                    if isinstance(row, dict):
                        yield self._converter.item(where, row)
                    else:
                        yield Refusal(where, f"a value does not fit Python's types: {row}")
        except (pa.ArrowException, OSError) as error:
            yield Refusal(f"rows from {self._done + 1} on", f"cannot be read: {error}")
        finally:
            self._file.close()

    def _wanted(self) -> list[str]:
        known = self._file.schema_arrow.names
        if self._columns.value is None:
            return [name for name in known if name == self._columns.key or not _is_nameless(name)]
        wanted = (self._columns.key, self._columns.value, "sibling", "expiry_ms")
        return [name for name in known if name in wanted or name.removesuffix("_base64") in wanted]


def _is_nameless(column: str) -> bool:
    # pandas stores an unnamed index as the column __index_level_N__.
    return not column.strip() or bool(re.fullmatch(r"__index_level_\d+__", column))


def _check_zones(name: str, kind: pa.DataType) -> None:
    """Raise CommandError if a column uses a time zone that is unknown on this machine."""
    for zone in ZONES.findall(str(kind)):
        try:
            pa.scalar(0, pa.timestamp("s", "UTC" if zone.upper() == "UTC" else zone)).as_py()
        except (ValueError, LookupError) as error:
            raise CommandError(
                Exit.FAILED,
                f"the column {name!r} has times in the zone {zone!r}, which is not in this "
                "computer's time zone database; try `pip install tzdata`",
            ) from error


def _rows(batch: pa.RecordBatch) -> Iterator[dict[str, Any] | Exception]:
    # If Python cannot represent a row, such as a date in the year 12000, yield the exception.
    try:
        columns = [_cells(column) for column in batch.columns]
    except (ValueError, OverflowError) as error:
        if batch.num_rows == 1:
            yield error
        else:
            for at in range(batch.num_rows):
                yield from _rows(batch.slice(at, 1))
        return
    names = batch.schema.names
    for cells in zip(*columns, strict=True):
        yield dict(zip(names, cells, strict=True))


def _cells(column: pa.Array) -> list[Any]:
    # Times with nanoseconds become strings, because Python's types cannot hold them.
    # 32-bit floats keep their shortest decimal form: 0.1, not 0.10000000149011612.
    as_text = _replace_float32(column.type, pa.string())
    if as_text != column.type:
        column = column.cast(as_text).cast(_replace_float32(column.type, pa.float64()))
    kind = column.type
    is_timed = pa.types.is_timestamp(kind) or pa.types.is_time64(kind)
    if not is_timed or kind.unit != "ns":
        return list(column.to_pylist())
    whole = pa.timestamp("us", kind.tz) if pa.types.is_timestamp(kind) else pa.time64("us")
    micros = pc.floor_temporal(column, unit="microsecond")
    rests = pc.subtract(column.cast(pa.int64()), micros.cast(pa.int64())).to_pylist()
    times = micros.cast(whole).to_pylist()
    return [
        _with_nanoseconds(one, rest) if rest else one
        for one, rest in zip(times, rests, strict=True)
    ]


def _replace_float32(kind: pa.DataType, instead: pa.DataType) -> pa.DataType:
    # This also changes the time zone "utc" to "UTC", so that it can be looked up.
    types = pa.types
    if types.is_timestamp(kind) and (kind.tz or "").upper() == "UTC":
        return pa.timestamp(kind.unit, "UTC")
    if types.is_float32(kind):
        return instead
    if types.is_struct(kind):
        return pa.struct([_field(part, instead) for part in kind])
    if types.is_map(kind):
        return pa.map_(kind.key_field, _field(kind.item_field, instead))
    if types.is_fixed_size_list(kind):
        return pa.list_(_field(kind.value_field, instead), kind.list_size)
    if types.is_list(kind) or types.is_large_list(kind):
        make = pa.list_ if types.is_list(kind) else pa.large_list
        return make(_field(kind.value_field, instead))
    return kind


def _field(field: pa.Field, instead: pa.DataType) -> pa.Field:
    return field.with_type(_replace_float32(field.type, instead))


def _with_nanoseconds(one: datetime | time, rest: int) -> str:
    text = one.isoformat(timespec="microseconds")
    end = text.index(".") + 7
    return f"{text[:end]}{rest:03}{text[end:]}"


class ParquetSink:
    def __init__(self, path: Path, exact: bool = False) -> None:
        self._schema = schema = EXACT_SCHEMA if exact else SCHEMA
        self._writer = pq.ParquetWriter(path, schema, compression="zstd", write_page_checksum=True)

    def write(self, rows: list[dict[str, Any]]) -> None:
        self._writer.write_table(pa.Table.from_pylist(rows, schema=self._schema))

    def close(self) -> None:
        self._writer.close()
