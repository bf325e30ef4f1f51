"""Encodes the records of a log frame as one Arrow record batch message, and decodes them.

    partition  uint32            the key's partition
    key        binary
    state      binary, nullable  the key's encoded state, or null if the node dropped the key
    hints      binary, nullable  for hinted handoff, the 8-byte ids of the target nodes, or null

A message is byte for byte what Arrow writes for an uncompressed batch: a 336-byte header, then the
column buffers, each padded to a multiple of 8 bytes. This module builds and validates the header
itself, so the format does not depend on the pyarrow release, and pyarrow never sees an unchecked
length from disk.
"""

import struct
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Any, NamedTuple, Protocol

import pyarrow as pa

from dynamo_ray.core.membership.ring import NODE_ID_BYTES
from dynamo_ray.storage.errors import MalformedBatchError, RecordTooLargeError

FORMAT = 1
BINARY = pa.binary()
SCHEMA = pa.schema(
    [
        pa.field("partition", pa.uint32(), nullable=False),
        pa.field("key", BINARY, nullable=False),
        pa.field("state", BINARY),
        pa.field("hints", BINARY),
    ],
    metadata={"dynamo_ray.format": str(FORMAT)},
)
# Arrow's binary columns have 32-bit offsets. Using only half of that range leaves a safety margin.
COLUMN_BYTES_MAX = 1 << 30
# The row counts from which pyarrow encodes and decodes a column faster than
# plain Python. For fewer rows, its overhead of a few microseconds per call dominates.
ARROW_ENCODE_ROWS = 48
ARROW_DECODE_ROWS = 8
PADDING = [bytes(-n % 8) for n in range(8)]

HEAD = struct.Struct("<40sq24sq8s22q8s8q")
END = struct.Struct("<i")
TOO_LARGE = "a batch of log records exceeds the limit of 1 GiB; store smaller values"
# The constant parts of a RecordBatch header with 4 columns and 11 buffers. `_head` adds the sizes.
MESSAGE = bytes.fromhex(
    "ffffffff4801000014000000000000000c0016000600050008000c000c0000000003040018000000"
)
BATCH = bytes.fromhex("00000a0018000c00040008000a000000cc00000010000000")
BUFFERS = bytes.fromhex("000000000b000000")
COLUMNS = bytes.fromhex("0000000004000000")


class Record(NamedTuple):
    partition: int
    key: bytes
    state: bytes | None
    hints: bytes


class Records(Protocol):
    @property
    def partitions(self) -> Sequence[int]: ...
    @property
    def keys(self) -> Sequence[bytes]: ...
    @property
    def states(self) -> Sequence[bytes | None]: ...
    @property
    def hints(self) -> Sequence[bytes]: ...


class Columns(NamedTuple):
    """A batch of records, stored by column. `hints` may be empty if no record has a hint."""

    partitions: Sequence[int]
    keys: Sequence[bytes]
    states: Sequence[bytes | None]
    hints: Sequence[bytes]


class ColumnBuffers(NamedTuple):
    """The raw buffers of an Arrow binary column."""

    nulls: int
    bits: bytes | memoryview
    ends: bytes | memoryview
    content: bytes | memoryview


def columns_of(records: Sequence[Record]) -> Columns:
    return Columns(*zip(*records, strict=True)) if records else Columns((), (), (), ())


def slice_rows(columns: Columns, start: int, stop: int) -> Columns:
    partitions, keys, states, hints = columns
    return Columns(partitions[start:stop], keys[start:stop], states[start:stop], hints[start:stop])


def drop_rows(columns: Columns, rows: set[int]) -> Columns:
    partitions, keys, states, hints = columns
    kept = [at for at in range(len(keys)) if at not in rows]
    return Columns(
        [partitions[at] for at in kept],
        [keys[at] for at in kept],
        [states[at] for at in kept],
        [hints[at] for at in kept],
    )


def encode_columns(columns: Columns) -> bytes:
    """Encode one or more records as an Arrow record batch message."""
    partitions, keys, states, hints = columns
    rows = len(partitions)
    assert rows and rows == len(keys) == len(states) and len(hints) in (0, rows)
    places = struct.pack(f"<{rows}I", *partitions)
    key = _buffers(keys)
    state = _buffers(states)
    hint = _buffers([one or None for one in hints]) if any(hints) else _all_nulls(rows)
    head = _head(
        rows, len(key.content), len(state.content), len(hint.content), state.nulls, hint.nulls
    )
    parts: list[bytes | memoryview] = [head, places, PADDING[len(places) & 7]]
    for _, bits, ends, content in (key, state, hint):
        parts += bits, PADDING[len(bits) & 7], ends, PADDING[len(ends) & 7]
        parts += content, PADDING[len(content) & 7]
    return b"".join(parts)


def decode_columns(message: bytes) -> Columns:
    """Decode an Arrow record batch message. Raises MalformedBatchError if it is invalid."""
    fields = _fields(message[: HEAD.size])
    size, rows, state_nulls, hint_nulls = fields[1], fields[3], fields[33], fields[35]
    if len(message) != HEAD.size + size:
        raise _corrupt(f"it has {len(message)} bytes, but its header specifies {HEAD.size + size}")
    partitions = struct.unpack_from(f"<{rows}I", message, HEAD.size)
    keys = _values(rows, 0, message, fields[9:15])
    states = _values(rows, state_nulls, message, fields[15:21])
    if hint_nulls == rows:
        return Columns(partitions, keys, states, [b""] * rows)
    hints = checked_hints(_values(rows, hint_nulls, message, fields[21:27]))
    return Columns(partitions, keys, states, hints)


def decode_payload(payload: bytes | None, partitions: int) -> Columns | None:
    """Decode a log frame's records. Return None if any is corrupt or has an invalid partition."""
    try:
        columns = decode_columns(payload or b"")
    except MalformedBatchError:
        return None
    return columns if max(columns.partitions) < partitions else None


def warm_up() -> None:
    """Trigger pyarrow's slow lazy import of pandas now, so that it cannot block requests later."""
    pa.array([b""], BINARY)


def checked_hints(
    hints: Sequence[bytes | None], name: str = "a batch of log records"
) -> list[bytes]:
    """Validate a batch's column of hinted-handoff targets, and return it with b"" for each None.

    Raises MalformedBatchError unless each entry consists of whole 8-byte node ids.
    """
    lists = [ids or b"" for ids in hints]
    if any(len(ids) % NODE_ID_BYTES for ids in lists):
        raise MalformedBatchError(
            f"{name} is corrupt: a record's hints field does not consist of whole"
            f" {NODE_ID_BYTES}-byte node ids; check whether another program wrote the file"
        )
    return lists


def _corrupt(reason: str) -> MalformedBatchError:
    return MalformedBatchError(
        f"a batch of log records is corrupt: {reason}; run `dynamo-ray data verify` to find the"
        " damaged file"
    )


@lru_cache(maxsize=1024)
def _fields(head: bytes) -> tuple[Any, ...]:
    """Unpack a record batch header. Raises MalformedBatchError if it is invalid."""
    if len(head) < HEAD.size:
        raise _corrupt(f"it has only {len(head)} bytes, but its header needs {HEAD.size}")
    fields = HEAD.unpack(head)
    counts = [fields[at] for at in (3, 14, 20, 26, 33, 35)]
    if counts[0] < 1 or min(counts) < 0 or max(counts) > COLUMN_BYTES_MAX or head != _head(*counts):
        raise _corrupt("its Arrow header does not match the log's schema")
    return fields


@lru_cache(maxsize=1024)
def _head(
    rows: int, keys: int, states: int, hints: int, state_nulls: int, hint_nulls: int
) -> bytes:
    places, ends, bits = 4 * rows, 4 * rows + 4, (rows + 7) // 8
    state_bits, hint_bits = bits if state_nulls else 0, bits if hint_nulls else 0
    a = places + 7 & -8
    b = a + (ends + 7 & -8)
    c = b + (keys + 7 & -8)
    d = c + (state_bits + 7 & -8)
    e = d + (ends + 7 & -8)
    f = e + (states + 7 & -8)
    g = f + (hint_bits + 7 & -8)
    h = g + (ends + 7 & -8)
    body = h + (hints + 7 & -8)
    # fmt: off
    return HEAD.pack(
        MESSAGE, body, BATCH, rows, BUFFERS,
        0, 0, 0, places,
        a, 0, a, ends, b, keys,
        c, state_bits, d, ends, e, states,
        f, hint_bits, g, ends, h, hints,
        COLUMNS, rows, 0, rows, 0, rows, state_nulls, rows, hint_nulls,
    )
    # fmt: on


def _buffers(values: Sequence[bytes | None]) -> ColumnBuffers:
    buffers = _buffers_python(values) if len(values) < ARROW_ENCODE_ROWS else _buffers_arrow(values)
    if buffers is None or len(buffers.content) > COLUMN_BYTES_MAX:
        raise RecordTooLargeError(TOO_LARGE)
    return buffers


def _buffers_python(values: Sequence[bytes | None]) -> ColumnBuffers | None:
    nulls, bits = values.count(None), b""
    if nulls:
        validity = sum(1 << i for i, value in enumerate(values) if value is not None)
        bits = validity.to_bytes(-(-len(values) // 8), "little")
    content = b"".join([value or b"" for value in values])
    if len(content) > COLUMN_BYTES_MAX:
        return None
    sizes = [len(value) if value is not None else 0 for value in values]
    ends = struct.pack(f"<{len(values) + 1}i", *accumulate(sizes, initial=0))
    return ColumnBuffers(nulls, bits, ends, content)


def _buffers_arrow(values: Sequence[bytes | None]) -> ColumnBuffers | None:
    array = pa.array(values, BINARY)
    if isinstance(array, pa.ChunkedArray):
        return None
    bits, ends, content = array.buffers()
    nulls = array.null_count
    return ColumnBuffers(
        nulls,
        memoryview(bits)[: -(-len(values) // 8)] if nulls else b"",
        memoryview(ends)[: 4 * len(values) + 4],
        memoryview(content) if content is not None else b"",
    )


def _all_nulls(rows: int) -> ColumnBuffers:
    return ColumnBuffers(rows, bytes(-(-rows // 8)), bytes(4 * rows + 4), b"")


def _values(rows: int, nulls: int, message: bytes, places: Sequence[int]) -> list[Any]:
    """Decode a binary column of a record batch. Raises MalformedBatchError if it is invalid."""
    bits, ends_at, content = places[1], HEAD.size + places[2], places[5]
    reach = END.unpack_from(message, ends_at) + END.unpack_from(message, ends_at + 4 * rows)
    if reach != (0, content):
        raise _corrupt(
            f"an Arrow column has {content} bytes of data, but its offsets run from"
            f" {reach[0]} to {reach[1]}"
        )
    if rows < ARROW_DECODE_ROWS and not bits:
        ends = struct.unpack_from(f"<{rows + 1}i", message, ends_at)
        if list(ends) != sorted(ends):
            raise _corrupt("the offsets of an Arrow column are not in ascending order")
        at = HEAD.size + places[4]
        return [message[at + start : at + end] for start, end in pairwise(ends)]
    return _values_by_arrow(rows, nulls, message, places)


def _values_by_arrow(rows: int, nulls: int, message: bytes, places: Sequence[int]) -> list[Any]:
    bits_at, bits, ends_at, ends, content_at, content = places
    body = pa.py_buffer(message).slice(HEAD.size)
    try:
        buffers = [
            body.slice(bits_at, bits) if bits else None,
            body.slice(ends_at, ends),
            body.slice(content_at, content),
        ]
        array = pa.Array.from_buffers(BINARY, rows, buffers)
        array.validate(full=True)
    except (pa.ArrowException, ValueError) as error:
        raise _corrupt(f"an Arrow column is invalid ({error})") from error
    if array.null_count != nulls:
        raise _corrupt(f"an Arrow column has {array.null_count} nulls, but the header says {nulls}")
    values: list[bytes | None] = array.to_pylist()
    return values
