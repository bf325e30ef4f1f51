"""Converts a column of a Parquet file or Arrow table to Python values, with times as text.

pyarrow's own conversion depends on whether pandas is installed, and ignores several types that
only the Parquet schema or the writer's metadata declares.
"""

import json
import re
import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, tzinfo
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, NamedTuple
from uuid import UUID

import pyarrow as pa
import pyarrow.compute as pc

from dynamo_ray.add_ons.rows import times
from dynamo_ray.add_ons.rows.encoding import Decoder, JsonText, Unreadable
from dynamo_ray.add_ons.rows.parquet_metadata import WriterMetadata

types = pa.types
# Converts an array. The second array is the same one with INT96 times in milliseconds, if any.
Reader = Callable[[pa.Array, pa.Array], list[Any]]

WHICH_CALENDAR = (
    "dates before 1582 in a file that does not name its calendar; "
    "if Hive or Spark 2 wrote it, they are off by up to ten days"
)
WHICH_ZONE = (
    "times before 1900 in the legacy calendar of Spark or Hive, whose offset from UTC the file "
    "does not tell; they may be off by minutes, or by a day"
)
WHICH_CENTURY = "INT96 times that may be 584 years too late, because an older pyarrow wrote them"
IN_UTC = "Spark's INT96 timestamps are stored in UTC, without an offset"
ROUNDED = "floating-point numbers above 2^53; if they were HUGEINT, DuckDB has rounded them"
TENSORS = "the column {!r} holds tensors, which are stored flat, in the order of the file"
VARIANT = "the column {!r} seems to hold VARIANT, which stays encoded; export it as JSON instead"


class UnknownZoneError(ValueError):
    """Raised for a column whose time zone this machine does not know."""


class Leaf(NamedTuple):
    """The physical, logical and writer-declared types of a Parquet leaf (primitive) column."""

    physical: str
    logical: str
    declared: str = ""  # in the writer's own schema


class ColumnReader:
    """Converts an Arrow column to Python values, with `Unreadable` for each invalid value."""

    def __init__(
        self, field: pa.Field, leaves: Iterable[Leaf], writer: WriterMetadata, notes: Counter[str]
    ) -> None:
        self._name, self._writer, self._notes = field.name, writer, notes
        self._leaves = iter(leaves)
        self.read = self._reader(field)

    def _reader(self, field: pa.Field) -> Reader:
        kind, details = field.type, field.metadata or {}
        name = details.get(b"ARROW:extension:name", b"").decode()
        serialized = details.get(b"ARROW:extension:metadata")
        if isinstance(kind, pa.BaseExtensionType):
            name = kind.extension_name
            serialized = kind.__arrow_ext_serialize__() if name.startswith("pandas.") else None
            inner = self._extension(name, serialized, kind.storage_type)
            return lambda array, coarse: inner(array.storage, coarse.storage)
        return self._extension(name, serialized, kind)

    def _extension(self, name: str, serialized: bytes | None, kind: pa.DataType) -> Reader:
        read = self._plain(kind)
        if "tensor" in name:  # Arrow's and Ray Data's
            self._notes[TENSORS.format(self._name)] = 0
        if name == "arrow.uuid":  # Parquet's own type for it has already made it text
            return self._then(read, lambda one: one if type(one) is str else str(UUID(bytes=one)))
        if name == "pandas.period" and serialized:
            frequency = json.loads(serialized)["freq"]
            return self._then(read, partial(times.period_text, frequency=frequency))
        if name == "pandas.interval" and serialized:
            closed = json.loads(serialized)["closed"]
            return self._then(read, lambda ends: {**ends, "closed": closed})
        return self._then(read, bool) if name == "arrow.bool8" else read

    def _plain(self, kind: pa.DataType) -> Reader:
        if types.is_dictionary(kind):
            read = self._reader(pa.field("", kind.value_type))
            return lambda array, coarse: read(array.dictionary_decode(), coarse.dictionary_decode())
        if types.is_struct(kind):
            return self._struct(kind)
        if types.is_map(kind):
            pair = pa.struct([kind.key_field, kind.item_field])
            return partial(
                read_lists, self._then(self._struct(pair), lambda one: tuple(one.values()))
            )
        if kind.num_fields:
            return partial(read_lists, self._reader(kind.value_field))
        return self._primitive(kind, next(self._leaves))

    def _struct(self, kind: pa.StructType) -> Reader:
        names, readers = [one.name for one in kind], [self._reader(one) for one in kind]
        if set(names) - {"typed_value"} == {"metadata", "value"}:
            if types.is_binary(kind.field("metadata").type):
                self._notes[VARIANT.format(self._name)] = 0
        repeated = Unreadable(f"the column {self._name!r} repeats a field's name; rename the field")

        def read(array: pa.Array, coarse: pa.Array) -> list[Any]:
            parts = zip(readers, array.flatten(), coarse.flatten(), strict=True)
            rows = zip(*(reader(one, other) for reader, one, other in parts), strict=True)
            cells = rows if names else [()] * len(array)
            structs = (dict(zip(names, row, strict=True)) for row in cells)
            return masked(array, (one if len(one) == len(names) else repeated for one in structs))

        return read

    def _primitive(self, kind: pa.DataType, leaf: Leaf) -> Reader:
        if types.is_timestamp(kind):
            return self._timestamps(kind, leaf)
        if types.is_date(kind):
            is_julian = self._writer.is_julian(is_int96=False)
            return self._then(_days, partial(self._date, is_julian))
        if types.is_time(kind) or types.is_duration(kind):
            # fastparquet writes durations as times of day.
            in_pandas = self._writer.pandas_type(self._name)
            is_span = types.is_duration(kind) or "timedelta" in in_pandas
            is_span |= self._writer.is_fastparquet  # also those of a categorical
            text = times.duration_text if is_span else times.time_text
            is_utc = self._writer.is_duckdb and "isAdjustedToUTC=true" in leaf.logical
            unit_ns = times.NANOSECONDS[kind.unit]
            return self._then(self._counts, lambda n: text(n * unit_ns) + "+00:00" * is_utc)
        if types.is_float32(kind):  # keep the shortest form: 0.1, not 0.10000000149011612
            return lambda array, _: array.cast(pa.string()).cast(pa.float64()).to_pylist()
        if types.is_float16(kind):
            return lambda array, _: array.cast(pa.float64()).to_pylist()
        if types.is_float64(kind) and self._writer.is_duckdb:
            return self._then(_values, self._double)
        if leaf.logical == "JSON":  # fastparquet's were dicts and lists; other writers' were text
            return self._then(_values, partial(_json, Decoder(), self._writer.is_fastparquet))
        convert = _conversion(kind, leaf)
        return self._then(_values, convert) if convert else _values

    def _timestamps(self, kind: pa.TimestampType, leaf: Leaf) -> Reader:
        writer, is_int96 = self._writer, leaf.physical == "INT96"
        name = kind.tz
        if is_int96 and (declared := re.fullmatch(r"timestamp\[\w+, tz=(.+)\]", leaf.declared)):
            name = declared[1]
        if name in (None, "UTC") and times.zone_named(in_pandas := writer.pandas_zone(self._name)):
            name = in_pandas
        if is_int96 and writer.is_hive:  # Hive converts its local times to UTC
            name = writer.zone
        elif is_int96 and writer.is_spark:
            self._notes[IN_UTC] = 0
        zone = self._zone(name) if name else None
        # Times without a zone came after the change of the calendar.
        is_julian = writer.is_julian(is_int96) if is_int96 or kind.tz else False
        written_in = times.zone_named(writer.zone) if writer.zone else None
        unit_ns = times.NANOSECONDS[kind.unit]

        def text(count: int) -> str:
            if abs(count) == 2**63 - 1 and writer.is_duckdb:
                return "infinity" if count > 0 else "-infinity"
            ns = count * unit_ns
            if is_int96 and writer.has_negative_int96:
                ns = self._unshifted(ns)
            if is_julian and ns < times.ZONES_START_NS:
                if written_in is None or writer.is_hive:
                    self._notes[WHICH_ZONE] += 1
                ns = times.rebased_timestamp(ns, written_in or UTC)
            elif is_julian is None and ns < times.GREGORIAN_START * times.DAY_NS:
                self._notes[WHICH_CALENDAR] += 1
            return times.timestamp_text(ns, zone)

        return self._then(_int96 if is_int96 else self._counts, text)

    def _counts(self, array: pa.Array, coarse: pa.Array) -> list[Any]:
        """Return the time column `array` as raw integers, with None for each null.

        In files written by fastparquet, a stored -2**63 also becomes None. `coarse` is unused: all
        readers share this signature, but only the one for INT96 timestamps needs that argument.
        """
        missing = -(2**63) if self._writer.is_fastparquet else None
        return [None if n == missing else n for n in _integers(array, coarse)]

    def _unshifted(self, ns: int) -> int:
        """Correct a pre-1970 Parquet INT96 timestamp, which pyarrow can read 2**64 ns too high."""
        fits = -(2**63) <= ns < 2**63
        if not fits and ns % 1000:  # Arrow has no nanoseconds this far from 1970
            return ns - 2**64
        if ns % 1000 == 2**64 % 1000 or 2**63 <= ns < 2**64:
            self._notes[WHICH_CENTURY] += 1
        return ns

    def _zone(self, name: str) -> tzinfo:
        if zone := times.zone_named(name):
            return zone
        raise UnknownZoneError(
            f"the column {self._name!r} has times in the zone {name!r}, which is not in this "
            "computer's time zone database; try `pip install tzdata`",
        )

    def _date(self, is_julian: bool | None, days: int) -> str:
        if abs(days) == 2**31 - 1 and self._writer.is_duckdb:
            return "infinity" if days > 0 else "-infinity"
        if is_julian is None and days < times.GREGORIAN_START:
            self._notes[WHICH_CALENDAR] += 1
        return times.date_text(times.rebased_days(days) if is_julian else days)

    def _double(self, number: float) -> float:
        if 2**53 <= abs(number) <= 2**128:
            self._notes[ROUNDED] += 1
        return number

    def _then(self, read: Reader, convert: Callable[[Any], Any]) -> Reader:
        def converted(value: Any) -> Any:
            try:
                return convert(value)
            except (ValueError, OverflowError) as error:
                return Unreadable(f"a value in the column {self._name!r} cannot be read: {error}")

        return lambda array, coarse: [
            one if one is None or isinstance(one, Unreadable) else converted(one)
            for one in read(array, coarse)
        ]


def _conversion(kind: pa.DataType, leaf: Leaf) -> Callable[[Any], Any] | None:
    """Return a decoder for a Parquet type that pyarrow leaves raw, such as UUID, or None."""
    is_binary = types.is_binary(kind) or types.is_large_binary(kind)
    if leaf.logical == "UUID":
        return lambda data: str(UUID(bytes=data))
    if leaf.logical == "Interval":
        return lambda data: times.interval_text(*struct.unpack("<3I", data))
    if is_binary and (leaf.logical == "Enum" or leaf.declared == "string"):
        return bytes.decode
    if leaf.declared.startswith(("interval year", "interval month")):
        return times.interval_text
    if leaf.declared.startswith("interval ") and types.is_int64(kind):
        return lambda micros: times.duration_text(micros * 1000)
    if leaf.declared.startswith("duration[") and types.is_int64(kind):  # in a categorical
        unit_ns = times.NANOSECONDS[leaf.declared.removeprefix("duration[")[:-1]]
        return lambda count: times.duration_text(count * unit_ns)
    if leaf.declared in ("int64", "uint64") and types.is_fixed_size_binary(kind):  # 128 bits
        return partial(int.from_bytes, byteorder="little", signed=leaf.declared == "int64")
    return None


def _json(decoder: Decoder, is_nested: bool, data: str | bytes) -> JsonText | str:
    text = data if isinstance(data, str) else data.decode()
    try:
        return JsonText(text, decoder.decode(text), is_nested)
    except ValueError, RecursionError:
        return text


def _values(array: pa.Array, _: pa.Array) -> list[Any]:
    try:
        return list(array.to_pylist())
    except UnicodeDecodeError:
        if len(array) == 1:
            return [Unreadable("a column of text holds bytes that are not UTF-8; correct them")]
        return [_values(array.slice(at, 1), None)[0] for at in range(len(array))]


def _integers(array: pa.Array, _: pa.Array) -> list[Any]:
    return list(array.view(pa.int64() if array.type.bit_width == 64 else pa.int32()).to_pylist())


def _days(array: pa.Array, _: pa.Array) -> list[Any]:
    return _integers(array.cast(pa.date32()), None)


def _int96(array: pa.Array, coarse: pa.Array) -> list[Any]:
    # Nanoseconds wrap around outside the years 1677 to 2262, but their low 64 bits stay right.
    return [
        None if ms is None else ms * 10**6 + (ns - ms * 10**6) % 2**64
        for ns, ms in zip(_integers(array, None), _integers(coarse, None), strict=True)
    ]


def read_lists(read: Reader, array: pa.Array, coarse: pa.Array) -> list[Any]:
    if types.is_map(array.type):
        pairs = (pa.ListArray.from_arrays(one.offsets, one.values) for one in (array, coarse))
        return masked(array, iter(read_lists(read, *pairs)))
    values = read(array.flatten(), coarse.flatten())
    ends = accumulate((n or 0 for n in pc.list_value_length(array).to_pylist()), initial=0)
    return masked(array, (values[start:end] for start, end in pairwise(ends)))


def masked(array: pa.Array, values: Iterator[Any]) -> list[Any]:
    if not array.null_count:
        return list(values)
    are_valid = array.is_valid().to_pylist()
    return [one if is_valid else None for one, is_valid in zip(values, are_valid, strict=True)]
