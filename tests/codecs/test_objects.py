"""Tests of the objects codec: exact round trips, refusals, and damaged input."""

from __future__ import annotations

import random
import struct
import subprocess
import sys
import tracemalloc
from collections import namedtuple
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta, timezone
from http import HTTPStatus
from typing import Any
from zoneinfo import ZoneInfo

import msgpack
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from dateutil import tz
from hypothesis import given, seed
from hypothesis import strategies as st
from hypothesis.extra import numpy as st_numpy

from dynamo_ray import BadRequestError, codec
from dynamo_ray.codecs.objects import Tag

_, encode, decode = codec("objects")

zones = st.sampled_from([None, UTC, timezone(timedelta(seconds=-1.5), "odd")])
zones |= st.sampled_from(["UTC", "Europe/Paris", "America/St_Johns"]).map(ZoneInfo)
leaves = st.one_of(
    *map(st.from_type, (type(None), bool, int, float, complex, str, bytes, timedelta)),
    st.integers(-(2**200), 2**200),
    st.decimals(allow_nan=False),
    st.uuids(),
    st.dates(),
    st.times(timezones=zones),
    st.datetimes(timezones=zones),
)
keys = leaves | st.tuples(leaves, leaves) | st.frozensets(leaves, max_size=2)
values = st.recursive(
    keys | st.sets(keys, max_size=3) | st.binary().map(bytearray),
    lambda inner: st.lists(inner) | st.tuples(inner) | st.dictionaries(keys, inner, max_size=3),
    max_leaves=6,
)
TABLE = pa.table(
    {
        "text": ["abc", None, "de"],
        "kind": pa.array(["x", "y", "x"]).dictionary_encode(),
        "at": pa.array([1, 2, 3], pa.timestamp("ns", "Europe/Paris")),
        "nested": [[{"a": 1}], [], None],
    },
    metadata={"by": "test"},
)


def described(value: Any) -> Any:
    if isinstance(value, set | frozenset):
        return type(value), sorted(repr(described(one)) for one in value)
    if isinstance(value, list | tuple | dict):
        return type(value), [*map(described, value.items() if type(value) is dict else value)]
    if isinstance(value, np.ndarray | np.generic):
        return type(value), value.dtype.str, value.shape, value.tobytes()
    return repr(value)


def framed(document: bytes, buffer: bytes = b"") -> bytes:
    return b"\xc1OBJ\x01" + struct.pack("<I", len(document)) + document + buffer


def tagged(tag: int, *fields: Any, buffer: bytes = b"") -> bytes:
    return framed(msgpack.packb([msgpack.ExtType(tag, b""), *fields]), buffer)


def streamed(table: pa.Table, **options: Any) -> bytes:
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, table.schema, options=pa.ipc.IpcWriteOptions(**options)) as writer:
        writer.write_table(table)
    stream = sink.getvalue().to_pybytes()
    return tagged(Tag.TABLE, len(stream), buffer=stream)


def peak_bytes(call: Any, argument: Any) -> int:
    tracemalloc.start()
    try:
        with suppress(ValueError):
            call(argument)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.extended
@seed(1)
@given(values)
def test_values_round_trip_with_their_types(value: Any) -> None:
    assert described(decode(encode(value))) == described(value)


@pytest.mark.extended
@seed(1)
@given(
    st_numpy.arrays(
        st_numpy.scalar_dtypes() | st_numpy.unicode_string_dtypes() | st_numpy.byte_string_dtypes(),
        st_numpy.array_shapes(min_dims=0, min_side=0, max_side=3),
    )
)
def test_arrays_and_scalars_round_trip_in_any_layout(array: np.ndarray) -> None:
    value = [array, {"a": array.T}, array.ravel()[::-2], np.str_("a\0"), np.bytes_(b"a\0")]
    if array.dtype.kind != "U":  # such an array may hold surrogates, which a str must not
        value += list(array.ravel()[:1])
    back = decode(encode(value))
    assert described(back) == described(value)
    assert back[0].flags.writeable and back[0].flags.aligned


def test_tables_round_trip() -> None:
    tensors = pa.table({"t": pa.FixedShapeTensorArray.from_numpy_ndarray(np.ones((2, 2, 2)))})
    tables = [TABLE, TABLE[1:], TABLE[:0], pa.concat_tables([TABLE, TABLE]), pa.table({}), tensors]
    for table, back in zip(tables, decode(encode(tables)), strict=True):
        assert back.equals(table, check_metadata=True)


def test_equal_sets_have_equal_bytes() -> None:
    assert list({0, 8}) != list(set([8, 0]))
    assert encode({0, 8}) == encode(set([8, 0]))


def test_encoding_or_decoding_a_large_array_makes_only_one_copy_in_memory() -> None:
    array = np.ones(250_000, "float32")
    data = encode(array)
    assert len(data) < array.nbytes + 40
    assert peak_bytes(encode, array) < 1.1 * array.nbytes
    assert peak_bytes(decode, data) < 1.1 * array.nbytes


@pytest.mark.parametrize(
    "value, advice",
    [
        (type("Own", (dict,), {})(), "plain dict"),
        (type("Text", (str,), {})(), "plain str"),
        (namedtuple("Point", "x")(1), "codec=Point"),
        (HTTPStatus.OK, "codec=HTTPStatus"),
        (msgpack.ExtType(1, b""), "ExtType"),
        (np.ma.array([1], mask=[True]), "mask"),
        (np.array([None]), "tolist"),
        (np.zeros(1, [("a", "i4")]), "dict of its fields"),
        (np.zeros(1, np.dtype("i4", metadata={"unit": "m"})), "astype"),
        (np.zeros(1).view(np.memmap), "asarray"),
        (pd.Timestamp(1), "to_numpy"),
        (pd.Timedelta(1), "to_numpy"),
        (pd.DataFrame(), "pyarrow.table"),
        (time(tzinfo=tz.gettz("Europe/Paris")), "astimezone"),
        (pd.NaT, "use None"),
        (pa.table({"a": pa.array([b"\xff"]).view(pa.string())}), "invalid"),
        (print, "cloudpickle"),
    ],
)
def test_value_that_would_not_round_trip_is_refused(value: Any, advice: str) -> None:
    with pytest.raises(BadRequestError, match=advice):
        encode({"a": [value]})


def test_deepest_value_that_can_be_written_can_be_read() -> None:
    value: Any = 2**70
    for _ in range(100):
        value = (value,)
    assert decode(encode(value)) == value
    with pytest.raises(BadRequestError, match="100 levels"):
        encode([value])


@pytest.mark.parametrize("name", ["utf8", "json", "msgpack", "arrow", "cloudpickle"])
def test_objects_codec_and_other_codecs_refuse_each_others_bytes(name: str) -> None:
    value = TABLE if name == "arrow" else "some longer text"
    with pytest.raises(ValueError, match=r'codec\("objects"\): the value has another format'):
        decode(codec(name).encode(value))
    if name != "cloudpickle":
        with pytest.raises(ValueError):
            codec(name).decode(encode(value))
        with pytest.raises(BadRequestError, match='the codec "objects"'):
            codec(name).encode({1})


INVALID = {
    "probably JSON": b"{}",
    "format version 2": b"\xc1OBJ\x02" + encode(1)[5:],
    "unknown tag": tagged(99),
    "unused bytes": encode(1) + b"x",
    "unused": framed(msgpack.packb(msgpack.ExtType(1, b""))),
    "max_ext_len": framed(msgpack.packb(msgpack.Timestamp(1))),
    "invalid BYTEARRAY": tagged(Tag.BYTEARRAY, 10**9),
    "invalid dtype": tagged(Tag.ARRAY, "|O", [1], 8, buffer=bytes(8)),
    "reshape": tagged(Tag.ARRAY, "|u1", [10**12], 1, buffer=b"x"),
    "invalid characters": tagged(Tag.ARRAY, "<U1", [1], 4, buffer=b"\xff" * 4),
    "unknown dtype load": tagged(Tag.TENSOR, "load", [1], False, False, b"x"),
    "invalid shape": tagged(Tag.TENSOR, "uint8", [10**12], False, False, b"x"),
    r"\(invalid shape": tagged(Tag.TENSOR, "uint8", [-1, -1], False, False, b"x"),
    "invalid booleans": tagged(Tag.TENSOR, "bool", [1], False, False, b"\x02"),
    "time zone": tagged(Tag.TIME, "12:00:00", 0, "some/module"),
    "compression": streamed(TABLE.select(["text"]), compression="zstd"),
    "unsupported feature": streamed(TABLE, metadata_version=pa.ipc.MetadataVersion.V4),
    "table is invalid": streamed(TABLE).replace(b"abc", b"\xffbc"),
}


@pytest.mark.parametrize("message", INVALID)
def test_decoding_invalid_bytes_raises_a_value_error_that_says_why(message: str) -> None:
    with pytest.raises(ValueError, match=message):
        decode(INVALID[message])


def test_huge_length_fields_allocate_no_memory() -> None:
    data = framed((b"\xdc" + struct.pack(">H", 10_000)) * 500 + bytes(10_000))
    assert peak_bytes(decode, data) < 500_000


def test_decoder_refuses_an_arrow_schema_that_expands_beyond_the_size_of_its_message() -> None:
    data = bytearray(streamed(pa.schema([("x" * 5000, pa.int8()), ("y", pa.int8())]).empty_table()))
    columns = data.index(struct.pack("<I", 2)) + 4
    struct.pack_into("<I", data, columns + 4, struct.unpack_from("<I", data, columns)[0] - 4)
    with pytest.raises(ValueError, match="larger than its message"):
        decode(data)


def test_arrow_extension_type_is_refused_without_running_its_deserializer() -> None:
    calls = []

    class Counted(pa.ExtensionType):
        def __arrow_ext_serialize__(self) -> bytes:
            return b""

        @classmethod
        def __arrow_ext_deserialize__(cls, storage: Any, data: bytes) -> Any:
            calls.append(data)
            return cls(storage, "test.counted")

    kind = Counted(pa.int64(), "test.counted")
    table = pa.table({"a": pa.ListArray.from_arrays([0, 1], kind.wrap_array(pa.array([1])))})
    data = streamed(table)
    pa.register_extension_type(kind)
    try:
        calls.clear()
        with pytest.raises(ValueError, match="could run code"):
            decode(data)
        assert not calls
        with pytest.raises(BadRequestError, match="storage type"):
            encode(table)
    finally:
        pa.unregister_extension_type("test.counted")


@pytest.mark.parametrize(
    "value", [TABLE, {(1, 2**70): [np.ones(2), np.int8(1), {datetime(2020, 1, 1, tzinfo=UTC)}]}]
)
def test_decoding_corrupted_bytes_raises_only_value_errors(value: Any) -> None:
    data, chance = encode(value), random.Random(1)
    for size in range(len(data)):
        with pytest.raises(ValueError):
            decode(data[:size])
    for _ in range(2000):
        damaged = bytearray(data)
        damaged[chance.randrange(len(data))] = chance.randrange(256)
        with suppress(ValueError):
            decode(damaged)


def test_codec_for_builtin_types_does_not_import_numpy_pyarrow_or_pydantic() -> None:
    program = (
        "import sys, dynamo_ray; c = dynamo_ray.codec(list[set[int] | str]);"
        "c.decode(c.encode([{1}])); assert not {'numpy', 'pyarrow', 'pydantic'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_exit_handler_can_read_the_first_array_of_its_program() -> None:
    program = (
        f"import atexit; atexit.register(lambda: print(c.decode({bytes(encode(np.arange(3)))!r})));"
        "import dynamo_ray; c = dynamo_ray.codec('objects')"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=60)
    assert (done.stdout, done.stderr) == (b"[0 1 2]\n", b"")
