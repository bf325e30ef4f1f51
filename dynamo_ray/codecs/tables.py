"""Serializes Arrow tables as IPC streams, and rejects streams that are unsafe to read.

Arrow's reader decompresses buffers of any size, and calls the code of registered extension types,
some of which unpickle. Neither can be turned off, so the metadata is checked first.
"""

import struct
from collections.abc import Iterator
from typing import Any

from dynamo_ray.codecs.libraries import if_imported

# Arrow implements these extension types itself.
_SAFE_EXTENSIONS = {b"arrow.uuid", b"arrow.json", b"arrow.bool8", b"arrow.fixed_shape_tensor"}

# Field numbers from Arrow's Message.fbs and Schema.fbs.
_MESSAGE_HEADER, _MESSAGE_METADATA = 2, 4
_SCHEMA_ENDIANNESS, _SCHEMA_FIELDS, _SCHEMA_METADATA = 0, 1, 2
_FIELD_NAME, _FIELD_TYPE_CODE, _FIELD_TYPE, _FIELD_CHILDREN, _FIELD_METADATA = 0, 2, 3, 5, 6
_DICTIONARY_BATCH, _DICTIONARY_IS_DELTA = 1, 2
_BATCH_COMPRESSION = 3
_KEY, _VALUE = 0, 1
_TIMESTAMP_ZONE = 1
_TIMESTAMP_TYPE_CODE = 10


def is_table(kind: type) -> bool:
    """Return whether `kind` is pyarrow.Table, without importing Arrow."""
    return kind is getattr(if_imported("pyarrow"), "Table", None)


def to_buffer(table: Any) -> memoryview:
    """Return `table` as an IPC stream. Raises ValueError if a reader would refuse it."""
    import pyarrow as pa

    from dynamo_ray.codecs.compacting import compact_table

    sink = pa.BufferOutputStream()
    # Explicit options keep environment variables from selecting an older format.
    with pa.ipc.new_stream(sink, table.schema, options=pa.ipc.IpcWriteOptions()) as writer:
        writer.write_table(compact_table(table))
    stream = sink.getvalue()
    _read(stream)
    return memoryview(stream)


def from_buffer(buffer: memoryview) -> Any:
    """Return the validated table in an IPC stream."""
    return _read(bytes(buffer))  # the copy aligns the columns


def _read(stream: Any) -> Any:
    import pyarrow as pa

    try:
        for message in pa.ipc.MessageReader.open_stream(stream):
            # Before version 5, compression was declared elsewhere.
            is_current = message.metadata_version == pa.ipc.MetadataVersion.V5
            if not is_current or not _Metadata(message.metadata.to_pybytes()).is_safe(message.type):
                raise ValueError("the Arrow stream uses compression or another unsupported feature")
        table = pa.ipc.open_stream(stream).read_all()
        table.validate(full=True)
    except (pa.ArrowException, OSError) as error:
        raise ValueError(f"the Arrow table is invalid: {error}") from error
    return table


class _Metadata:
    """Checks that an Arrow IPC message is safe to read, by parsing its FlatBuffer metadata."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        # Many fields can point to the same string or children, which Arrow would copy for each.
        self._budget = len(data)

    def is_safe(self, kind: str) -> bool:
        message = self._number("<I", 0)
        header = self._follow(message, _MESSAGE_HEADER)
        if self._position(message, _MESSAGE_METADATA):
            return False
        if kind == "schema":
            self._check_fields(header, _SCHEMA_FIELDS, _SCHEMA_METADATA)
            return not self._byte(header, _SCHEMA_ENDIANNESS)
        if kind == "dictionary":
            if self._byte(header, _DICTIONARY_IS_DELTA):
                return False
            header = self._follow(header, _DICTIONARY_BATCH)
        return not self._position(header, _BATCH_COMPRESSION)

    def _check_fields(self, parent: int, children: int, metadata: int) -> None:
        for pair in self._tables(parent, metadata):
            key, value = self._string(pair, _KEY), self._string(pair, _VALUE)
            if key == b"ARROW:extension:name" and value not in _SAFE_EXTENSIONS:
                raise ValueError(
                    f"reading the Arrow extension type {value.decode(errors='replace'):.60} could"
                    " run code; cast the column to its storage type"
                )
        for field in self._tables(parent, children):
            self._string(field, _FIELD_NAME)
            if self._byte(field, _FIELD_TYPE_CODE) == _TIMESTAMP_TYPE_CODE:
                self._string(self._follow(field, _FIELD_TYPE), _TIMESTAMP_ZONE)
            self._check_fields(field, _FIELD_CHILDREN, _FIELD_METADATA)

    def _number(self, layout: str, position: int) -> int:
        return int(struct.unpack_from(layout, self._data, position)[0])

    def _position(self, table: int, field: int) -> int:
        """Return the byte offset of a FlatBuffer table's field, or 0 if the field is absent."""
        vtable, entry = table - self._number("<i", table), 4 + 2 * field
        offset = self._number("<H", vtable + entry) if entry < self._number("<H", vtable) else 0
        return offset and table + offset

    def _byte(self, table: int, field: int) -> int:
        position = self._position(table, field)
        return position and self._number("B", position)

    def _follow(self, table: int, field: int) -> int:
        position = self._position(table, field)
        return position and position + self._number("<I", position)

    def _vector(self, table: int, field: int, item_size: int) -> range:
        position = self._follow(table, field)
        size = position and self._number("<I", position) * item_size
        self._budget -= size
        if self._budget < 0:
            raise ValueError("the Arrow schema is larger than its message")
        return range(position + 4, position + 4 + size, item_size)

    def _string(self, table: int, field: int) -> bytes:
        span = self._vector(table, field, 1)
        return self._data[span.start : span.stop]

    def _tables(self, table: int, field: int) -> Iterator[int]:
        return (item + self._number("<I", item) for item in self._vector(table, field, 4))
