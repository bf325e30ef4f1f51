"""Tests that record batches are encoded exactly as by pyarrow, and that other forms are refused."""

import struct
from random import Random

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.storage import codec
from dynamo_ray.storage.codec import (
    ARROW_ENCODE_ROWS,
    HEAD,
    SCHEMA,
    Columns,
    Record,
    columns_of,
    decode_columns,
    encode_columns,
    slice_rows,
)
from dynamo_ray.storage.errors import MalformedBatchError, RecordTooLargeError
from tests.storage.stores import decode_batch, encode_batch

RECORDS = st.lists(
    st.builds(
        Record,
        st.integers(0, 2**32 - 1),
        st.binary(max_size=20),
        st.none() | st.binary(max_size=40),
        st.lists(st.binary(min_size=8, max_size=8), max_size=3).map(b"".join),
    ),
    min_size=1,
    max_size=2 * ARROW_ENCODE_ROWS,
)


def encode_with_pyarrow(records: list[Record]) -> bytes:
    """Encode the records with pyarrow, as a reference for the project's own encoder."""
    partitions, keys, states, hints = columns_of(records)
    columns = [
        pa.array(partitions, pa.uint32()),
        pa.array(keys, pa.binary()),
        pa.array(states, pa.binary()),
        pa.array([one or None for one in hints], pa.binary()),
    ]
    written: bytes = pa.RecordBatch.from_arrays(columns, schema=SCHEMA).serialize().to_pybytes()
    return written


def test_arrow_schema_matches_the_documentation() -> None:
    assert [(f.name, str(f.type), f.nullable) for f in SCHEMA] == [
        ("partition", "uint32", False),
        ("key", "binary", False),
        ("state", "binary", True),
        ("hints", "binary", True),
    ]
    assert SCHEMA.metadata == {b"dynamo_ray.format": b"1"}


def test_a_batch_can_be_read_by_any_arrow_reader() -> None:
    records = [Record(7, b"key", b"state", b""), Record(9, b"gone", None, b"n" * 8)]
    batch = pa.ipc.read_record_batch(pa.py_buffer(encode_batch(records)), SCHEMA)
    batch.validate(full=True)
    assert batch.to_pylist() == [
        {"partition": 7, "key": b"key", "state": b"state", "hints": None},
        {"partition": 9, "key": b"gone", "state": None, "hints": b"n" * 8},
    ]


@pytest.mark.extended
@given(RECORDS)
def test_encoded_batch_equals_that_of_pyarrow(records: list[Record]) -> None:
    assert encode_batch(records) == encode_with_pyarrow(records)


@given(st.integers(0, 2**32 - 1), st.binary(max_size=40), st.binary(max_size=80))
def test_encoded_single_record_equals_that_of_pyarrow(
    partition: int, key: bytes, state: bytes
) -> None:
    arrow = encode_with_pyarrow([Record(partition, key, state, b"")])
    assert encode_columns(Columns([partition], [key], [state], [b""])) == arrow
    assert encode_columns(Columns([partition], [key], [state], ())) == arrow


@pytest.mark.extended
@given(RECORDS)
def test_empty_hints_column_may_be_omitted_when_encoding(records: list[Record]) -> None:
    bare = [record._replace(hints=b"") for record in records]
    columns = columns_of(bare)._replace(hints=())
    assert encode_columns(columns) == encode_with_pyarrow(bare)
    assert encode_columns(slice_rows(columns, 0, len(bare))) == encode_with_pyarrow(bare)


@pytest.mark.extended
@given(RECORDS)
def test_decoded_batch_equals_the_encoded_records(records: list[Record]) -> None:
    message = encode_batch(records)
    assert decode_batch(message) == records
    columns = decode_columns(message)
    assert encode_columns(columns) == message
    assert list(columns.keys) == [record.key for record in records]


@pytest.mark.extended
@given(RECORDS)
def test_python_and_pyarrow_column_encoders_give_the_same_bytes(records: list[Record]) -> None:
    for values in columns_of(records)[1:3]:
        few, many = codec._buffers_python(values), codec._buffers_arrow(values)
        assert few is not None and many is not None
        assert list(map(bytes, few[1:])) == list(map(bytes, many[1:]))
        assert few.nulls == many.nulls


def test_empty_state_and_missing_state_stay_distinct() -> None:
    for size in (1, ARROW_ENCODE_ROWS):
        records = [Record(0, b"", b"", b""), Record(0, b"", None, b"")] * size
        assert decode_batch(encode_batch(records)) == records


def test_slicing_records_before_or_after_conversion_to_columns_gives_the_same_result() -> None:
    records = [Record(n, b"%d" % n, None, b"") for n in range(10)]
    assert slice_rows(columns_of(records), 3, 7) == columns_of(records[3:7])
    assert columns_of([]) == Columns((), (), (), ())


def test_column_over_the_arrow_size_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(codec, "COLUMN_BYTES_MAX", 1000)
    for size in (1, ARROW_ENCODE_ROWS):
        with pytest.raises(RecordTooLargeError, match="smaller"):
            encode_batch([Record(0, b"k", b"x" * 1001, b"")] * size)


# ---- malformed input


MESSAGE = encode_batch(
    [Record(n, b"key %d" % n, b"state %d" % n if n % 3 else None, b"") for n in range(9)]
)


def test_truncated_or_extended_batch_is_refused() -> None:
    for size in range(len(MESSAGE)):
        with pytest.raises(MalformedBatchError):
            decode_batch(MESSAGE[:size])
    with pytest.raises(MalformedBatchError):
        decode_batch(MESSAGE + bytes(8))


def test_batch_decoder_detects_a_corrupt_header_and_does_not_crash_on_a_corrupt_body() -> None:
    for at in range(len(MESSAGE)):
        for mask in (0x01, 0x80, 0xFF):
            changed = bytearray(MESSAGE)
            changed[at] ^= mask
            try:
                decode_batch(bytes(changed))
            except MalformedBatchError:
                continue
            assert at >= HEAD.size, f"a change to header byte {at} was not detected"


@pytest.mark.parametrize("place", range(HEAD.size // 8))
@pytest.mark.parametrize("value", [-1, -(2**63), 2**31, 2**40, 2**62, 2**63 - 1])
def test_huge_and_negative_lengths_in_a_batch_are_refused(place: int, value: int) -> None:
    forged = bytearray(MESSAGE)
    struct.pack_into("<q", forged, 8 * place, value)
    with pytest.raises(MalformedBatchError):
        decode_batch(bytes(forged))


def test_batch_with_out_of_bounds_offsets_is_refused() -> None:
    message = encode_batch([Record(0, b"key", b"state", b"")])
    ends = message.index(struct.pack("<2i", 0, 3))
    for start, end in ((0, 4), (0, -1), (-1, 3), (3, 0), (0, 2**31 - 1), (4, 4)):
        forged = bytearray(message)
        struct.pack_into("<2i", forged, ends, start, end)
        with pytest.raises(MalformedBatchError):
            decode_batch(bytes(forged))


def test_decoder_rejects_an_arrow_batch_with_no_rows_or_with_decreasing_column_offsets() -> None:
    for size in (2, ARROW_ENCODE_ROWS):
        message = encode_batch([Record(0, b"abc", None, b"")] * size)
        ends = message.index(struct.pack("<3i", 0, 3, 6))
        forged = bytearray(message)
        struct.pack_into("<3i", forged, ends, 0, 6, 3)
        if size > 2:
            struct.pack_into("<i", forged, ends + 8, 3)
        else:
            struct.pack_into("<3i", forged, ends, 0, 7, 6)
        with pytest.raises(MalformedBatchError):
            decode_batch(bytes(forged))
    nothing = codec._head(0, 0, 0, 0, 0, 0)
    with pytest.raises(MalformedBatchError):
        decode_batch(nothing + bytes(struct.unpack_from("<q", nothing, 40)[0]))


def test_decoder_refuses_wrong_schemas_compressed_batches_and_random_bytes() -> None:
    batch = pa.ipc.read_record_batch(pa.py_buffer(MESSAGE), SCHEMA)
    fewer = batch.select(["partition", "key", "state"]).serialize().to_pybytes()
    options = pa.ipc.IpcWriteOptions(compression="zstd")
    compressible = pa.RecordBatch.from_arrays(
        [pa.array([0]), *[pa.array([bytes(100_000)])] * 3], names=SCHEMA.names
    )
    stream = pa.BufferOutputStream()
    with pa.ipc.new_stream(stream, compressible.schema, options=options) as writer:
        writer.write_batch(compressible)
    written = stream.getvalue().to_pybytes()
    rng = Random(7)
    noise = [rng.randbytes(rng.randrange(2000)) for _ in range(200)]
    for message in (fewer, written, written[-600:], b"", bytes(1000), *noise):
        with pytest.raises(MalformedBatchError):
            decode_batch(message)
