"""Lets pyarrow open Parquet files in which Polars has stored 128-bit integers.

Polars stores such a column as 16-byte binary, but labels it int128 in the Arrow schema in the
file's footer, and pyarrow rejects that type. This module changes the label to int64 in a copy of
the footer. As int64 does not fit the column, pyarrow ignores the label and returns the raw bytes.
"""

import base64
import re
import struct
from collections.abc import Iterator

import pyarrow as pa
import pyarrow.parquet as pq

# In Thrift's encoding: the key, the header of the next field, a length, and the value.
STORED_SCHEMA = re.compile(rb"ARROW:schema\x18[\x80-\xff]*[\0-\x7f]([A-Za-z0-9+/]+=*)")
# Field numbers in Arrow's Message.fbs and Schema.fbs, and the number of the type Int.
HEADER, FIELDS, TYPE_TAG, TYPE, CHILDREN, BIT_WIDTH = 2, 1, 2, 3, 5, 0
INT = 2
PREFIX_BYTES = 8  # before the FlatBuffer of an Arrow message


def narrowed_footer(file: pa.NativeFile) -> tuple[pq.FileMetaData, pa.Schema] | None:
    """Return a Parquet file's metadata and Arrow schema, with int128 types declared as int64.

    Returns None if the file has no stored schema.
    """
    length = int.from_bytes(file.read_at(4, file.size() - 8), "little") + 8
    footer = file.read_at(length, file.size() - length)
    found = STORED_SCHEMA.search(footer)
    if found is None:
        return None
    message = bytearray(base64.b64decode(found[1]))
    schema = _target(message, _slot(message, _target(message, PREFIX_BYTES), HEADER))
    for field in _fields(message, _slot(message, schema, FIELDS)):
        if message[_slot(message, field, TYPE_TAG)] == INT:
            at = _slot(message, _target(message, _slot(message, field, TYPE)), BIT_WIDTH)
            message[at] = min(message[at], 64)
    footer = footer.replace(found[1], base64.b64encode(message))
    metadata = pq.read_metadata(pa.BufferReader(b"PAR1" + footer))
    return metadata, pa.ipc.read_schema(pa.py_buffer(bytes(message)))


def _target(message: bytearray, at: int) -> int:
    return at + int(struct.unpack_from("<I", message, at)[0])


def _slot(message: bytearray, table: int, number: int) -> int:
    """Return the position of a field of a FlatBuffer table, or 0 if the field is absent."""
    offsets = table - struct.unpack_from("<i", message, table)[0]
    if 4 + 2 * number >= struct.unpack_from("<H", message, offsets)[0]:
        return 0
    offset: int = struct.unpack_from("<H", message, offsets + 4 + 2 * number)[0]
    return offset and table + offset


def _fields(message: bytearray, slot: int) -> Iterator[int]:
    """Yield the byte offsets of fields, including nested ones, in a serialized Arrow schema.

    `slot` is the offset in `message` of the pointer to the list of fields; 0 means no list.
    """
    if slot:
        vector = _target(message, slot)
        for index in range(struct.unpack_from("<I", message, vector)[0]):
            yield (field := _target(message, vector + 4 + 4 * index))
            yield from _fields(message, _slot(message, field, CHILDREN))
