"""Reads and writes Parquet for `load` and `dump`. Imported lazily, because pyarrow loads slowly."""

import base64
import os
import re
import struct
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from dynamo_ray.add_ons.rows.column_reader import ColumnReader, Leaf, UnknownZoneError
from dynamo_ray.add_ons.rows.parquet_metadata import UNREADABLE, WriterMetadata
from dynamo_ray.client.bulk_write import BulkInput, Refusal

from ..exits import CommandError, Exit, UsageError
from ..keys.object_text import MAGIC as OBJECT
from .dump_rows import FIELDS, DumpItem, edit_error
from .inputs import Source
from .items import DUMP_SCHEMA, NAMELESS, Columns, Converter, SizeLimits, name_for
from .object_columns import CONTENTS, ObjectColumns, cells_of, edited_column
from .parquet_int128 import narrowed_footer
from .text_files import READ_ERRORS, InputFile

PARQUET_ROWS = 256
MAGIC = b"PAR1"
CORRUPT = (pa.ArrowException, struct.error, ValueError, LookupError, *READ_ERRORS)
LOST_INDEX = "the index {!r} is left out, because pandas recorded it for other rows than these"
UNNAMED_INDEX = re.compile(r"__index_level_\d+__")  # as pandas stores it
FORMAT_KEY, EXACT_KEY = b"dynamo_ray", b"dynamo_ray.exact"
SCHEMA = pa.schema(
    [
        pa.field("key", pa.binary(), nullable=False),
        pa.field("value", pa.binary(), nullable=False),
        pa.field("sibling", pa.int32(), nullable=False),
        pa.field("siblings", pa.int32(), nullable=False),
        pa.field("wall_ms", pa.int64(), nullable=False),
        pa.field("expiry_ms", pa.int64(), nullable=False),
        pa.field("exact", pa.bool_(), nullable=False),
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
        self._stored_schema: pa.Schema | None = None
        with ExitStack() as on_failure:
            try:
                whole = opened.seekable()
                is_path = isinstance(whole, Path)
                self._input = (
                    pa.OSFile(os.fsencode(str(whole))) if is_path else pa.PythonFile(whole, "r")
                )
                on_failure.callback(self._input.close)
                self._file = self._open()
                super().__init__(self._file.metadata.num_rows)
                self._prepare(columns, bounds)
            except UnknownZoneError as error:
                raise CommandError(Exit.FAILED, str(error)) from None
            except CORRUPT as error:
                raise CommandError(
                    Exit.FAILED,
                    f"{opened.name} cannot be read: {error}; if the file is corrupt or "
                    "incomplete, copy or export it again",
                ) from error
            on_failure.pop_all()

    def _open(self) -> pq.ParquetFile:
        try:
            return pq.ParquetFile(self._input, page_checksum_verification=True)
        except pa.ArrowNotImplementedError:
            if (narrowed := narrowed_footer(self._input)) is None:
                raise
        metadata, self._stored_schema = narrowed
        return pq.ParquetFile(self._input, metadata=metadata, page_checksum_verification=True)

    def _prepare(self, columns: Columns, bounds: SizeLimits) -> None:
        metadata, names = self._file.metadata.metadata or {}, self._file.schema_arrow.names
        writer = WriterMetadata(metadata, self._file.metadata.created_by or "")
        if self._stored_schema is None:
            self._stored_schema = _schema_in(metadata, names)
        if writer.is_malformed:
            self.notes[UNREADABLE] = 0
        columns.check_unique([name or " " for name in names])
        self._converter = Converter(columns, bounds, self.notes)
        if metadata.get(FORMAT_KEY) == DUMP_SCHEMA.encode():
            self._converter.begin_dump(EXACT_KEY in metadata)
        columns = self._converter.columns_for({x for x in names if not UNNAMED_INDEX.fullmatch(x)})
        self._index = self._range_index(writer, names, columns)
        partition = {n: writer.partition_value(n, one) for n, one in columns.partition.items()}
        columns = replace(columns, partition=partition)
        columns = columns.resolve([*names, *self._index], has_paths=True)
        self._converter.columns = columns
        # In a dump, further columns may show the fields of stored objects.
        self._shown = [x for x in names if columns.is_dump and (x == CONTENTS or x not in FIELDS)]
        # The rows have only the columns that are stored.
        self._converter.note_ignored(x for x in names if x not in self._shown)
        self._readers: dict[str, ColumnReader] = {}
        self._names = {x: x if x.strip() else name_for(at, names) for at, x in enumerate(names)}
        self._int96: list[str] = []  # the columns that contain INT96 times
        for field, leaves in self._leaves(writer):
            if _is_wanted(field.name, columns):
                self._readers[field.name] = ColumnReader(field, leaves, writer, self.notes)
                self._int96 += [field.name] * any(leaf.physical == "INT96" for leaf in leaves)
        if columns.value is None and not all(map(str.strip, names)):
            self.notes[NAMELESS] = 0

    def _range_index(
        self, writer: WriterMetadata, names: list[str], columns: Columns
    ) -> dict[str, range]:
        """Rebuild a pandas RangeIndex from the file's metadata. Return {name: range}, or {}."""
        if writer.range_index is None:
            return {}
        name, values = writer.range_index
        if name is None or name in names:
            if columns.value or (name is None and (values.start, values.step) == (0, 1)):
                return {}  # it only counts the rows
            name = "__index_level_0__"  # as pandas stores any other index without a name
        if len(values) != self.total:  # each part of a partitioned table has the whole range
            if name in columns.keys:
                raise UsageError(f"{LOST_INDEX.format(name)}; export it with index=True")
            self.notes[LOST_INDEX.format(name)] = 0
            return {}
        return {name: values}

    def _leaves(self, writer: WriterMetadata) -> Iterator[tuple[pa.Field, list[Leaf]]]:
        schema = self._file.schema
        every = (schema.column(at) for at in range(len(schema)))
        for at, field in enumerate(self._file.schema_arrow):
            count = len(_primitives(field.type))
            declared = writer.spark_types.get(field.name, [])
            if self._stored_schema is not None and not declared:
                declared = _primitives(self._stored_schema.field(at).type)
            kinds = declared if len(declared) == count else [""] * count
            found = zip(islice(every, count), kinds, strict=True)
            yield field, [Leaf(one.physical_type, str(one.logical_type), k) for one, k in found]

    def __iter__(self) -> Iterator[BulkInput]:
        added = {*self._shown}  # the columns that have shown no object's field so far
        try:
            for row, shown in self._rows():
                self._done += 1
                item = self._converter.item(where := f"row {self._done}", row)
                if shown and isinstance(item, DumpItem):
                    if column := edited_column(item.value, shown):
                        raise edit_error(where, column)
                    if added:
                        added -= cells_of(item.value).keys() | {CONTENTS}
                yield item
            self._converter.note_ignored(sorted(added))
        except CORRUPT as error:
            yield Refusal(f"rows from {self._done + 1} on", f"cannot be read: {error}")
        finally:
            self._input.close()

    def _rows(self) -> Iterator[tuple[dict[str, Any], dict[str, Any] | None]]:
        """Yield each row, and its cells that may show a stored object."""
        names = [*map(self._names.__getitem__, self._readers), *self._index]
        for batch, coarse in self._batches():
            cells: list[Any] = [
                reader.read(batch[name], (coarse if name in self._int96 else batch)[name])
                for name, reader in self._readers.items()
            ]
            cells += [values[self._done :][: len(batch)] for values in self._index.values()]
            shown: list[Any] = [None] * len(batch)
            if (
                self._shown
                and "value" in names
                and any(_is_object(one) for one in cells[names.index("value")])
            ):
                shown = batch.select(self._shown).to_pylist()
            rows = zip(*cells, strict=True) if cells else [()] * len(batch)
            for row, others in zip(rows, shown, strict=True):
                yield dict(zip(names, row, strict=True)), others

    def _batches(self) -> Iterator[tuple[pa.RecordBatch, pa.RecordBatch]]:
        """Yield each batch of rows, paired with a copy of its INT96 timestamps in milliseconds."""
        batches = self._file.iter_batches(PARQUET_ROWS, columns=[*self._readers, *self._shown])
        if not self._int96:
            yield from ((batch, batch) for batch in batches)
            return
        # The default unit, nanoseconds, is precise but overflows 64 bits for distant dates.
        again = pq.ParquetFile(
            self._input, metadata=self._file.metadata, coerce_int96_timestamp_unit="ms"
        ).iter_batches(PARQUET_ROWS, columns=self._int96)
        coarse: Any = ()
        for batch in batches:
            while len(batch):  # the two readers need not end their batches at the same rows
                coarse = coarse if len(coarse) else next(again)
                count = min(len(batch), len(coarse))
                yield batch[:count], coarse[:count]
                batch, coarse = batch[count:], coarse[count:]


def _schema_in(metadata: dict[bytes, bytes], names: list[str]) -> pa.Schema | None:
    """Return the Arrow schema stored in Parquet metadata if its columns are `names`, else None."""
    # Decode it here, because pyarrow's Parquet reader restores only part of the schema.
    with suppress(*CORRUPT):
        schema = pa.ipc.read_schema(pa.py_buffer(base64.b64decode(metadata[b"ARROW:schema"])))
        return schema if schema.names == names else None
    return None


def _is_object(cell: Any) -> bool:
    return isinstance(cell, bytes) and cell.startswith(OBJECT)


def _is_wanted(name: str, columns: Columns) -> bool:
    if columns.value is None:
        return True
    asked = [*columns.keys, *filter(None, [columns.value])]
    asked += ["sibling", "siblings", "wall_ms", "expiry_ms", "exact"] * columns.is_dump
    return any(name in (one, f"{one}_base64") or one.startswith(f"{name}.") for one in asked)


def _primitives(kind: pa.DataType) -> list[str]:
    """Return the names of the primitive types nested in an Arrow type, in Parquet column order."""
    kind = kind.value_type if pa.types.is_dictionary(kind) else kind
    kind = getattr(kind, "storage_type", kind)
    inner = [name for at in range(kind.num_fields) for name in _primitives(kind.field(at).type)]
    return inner or [str(kind)]


class ParquetSink:
    has_contents = False

    def __init__(self, path: Path, exact: bool = False) -> None:
        self._path, self._schema = path, EXACT_SCHEMA if exact else SCHEMA
        self._open = partial(pq.ParquetWriter, path, compression="zstd", write_page_checksum=True)
        self._writer, self._objects = self._open(self._schema), ObjectColumns()

    def write(self, columns: dict[str, list[Any]]) -> None:
        rows = len(columns["key"])
        columns = {"expiry_ms": [0] * rows, "exact": [False] * rows, **columns}
        self._writer.write_table(pa.Table.from_pydict(columns, schema=self._schema))
        self._objects.note(columns["value"])

    def close(self) -> None:
        self._writer.close()

    def add_object_columns(self) -> None:
        """Add typed columns to the closed file. Their types are known only after the last row."""
        self._objects.add_to(self._path, self._open)
