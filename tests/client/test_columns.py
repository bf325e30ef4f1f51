"""Tests that the client's helpers for batches give the same results in C and in Python."""

from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.client import arguments
from dynamo_ray.errors import WrongTypeError
from dynamo_ray.native import module
from dynamo_ray.wire.frames import HEADER_BYTES, FrameReader, pack

native = pytest.mark.skipif(module() is None, reason="the fast path is not built")

SIZES = (0, 1, 31, 32, 255, 256, 65_535, 65_536)
NUMBERS = (
    0,
    127,
    128,
    255,
    256,
    65_535,
    65_536,
    2**32 - 1,
    2**32,
    2**63 - 1,
    2**64 - 1,
    -1,
    -(2**40),
)
ITEMS = st.recursive(
    st.none()
    | st.booleans()
    | st.sampled_from(NUMBERS)
    | st.integers(0, 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text(max_size=40)
    | st.sampled_from(SIZES).map(bytes)
    | st.sampled_from(SIZES).map(lambda size: "t" * size),
    lambda inner: st.lists(inner, max_size=20) | st.lists(inner, max_size=3).map(tuple),
    max_leaves=30,
)


@pytest.mark.extended
@given(st.lists(ITEMS, max_size=8))
def test_frame_payload_equals_msgpack_output(fields: list[Any]) -> None:
    assert pack([1, 2, *fields])[HEADER_BYTES:] == msgpack.packb([1, 2, *fields])


@pytest.mark.parametrize("count", [15, 16, 65_535, 65_536])
def test_long_lists_are_packed_like_msgpack_and_read_back(count: int) -> None:
    assert pack([1, 2, [b"k"] * count])[HEADER_BYTES:] == msgpack.packb([1, 2, [b"k"] * count])
    assert FrameReader().feed(pack((1, 2, [None] * count))) == [[1, 2, [None] * count]]


@pytest.mark.parametrize("wrong", [object(), 2**64, {1, 2}, "\ud800", [[object()]]])
def test_packing_an_unserializable_value_raises_the_same_error_as_msgpack(wrong: Any) -> None:
    with pytest.raises(Exception) as expected:
        msgpack.packb([1, wrong])
    with pytest.raises(expected.type):
        pack([1, wrong])
    assert pack([1, b"next"])[HEADER_BYTES:] == msgpack.packb([1, b"next"]), "stale packer state"


def test_recursive_list_is_refused() -> None:
    endless: list[Any] = [1, 2]
    endless.append(endless)
    with pytest.raises(ValueError, match="recursion"):
        pack(endless)


@native
def test_native_and_python_column_checks_agree(monkeypatch: pytest.MonkeyPatch) -> None:
    columns = [b"key", b"", b"k" * 70], (b"value", None, bytearray(5)), [object()]
    for some in ([], [b"k"], [b"k", "k", b"k", None], {b"k": 1}, {b"k": 1}.values(), (True, 1)):
        assert arguments.types_of(some) == arguments._types_of(some) == set(map(type, some))  # type: ignore[arg-type]
    with pytest.raises(TypeError):
        arguments.types_of(5)  # type: ignore[arg-type]
    sizes = [arguments.size_of(some) for some in (columns[:1], columns)]
    monkeypatch.setattr(arguments, "_native", None)
    assert [arguments.size_of(some) for some in (columns[:1], columns)] == sizes == [73, 83]


@pytest.mark.parametrize("is_native", [False, pytest.param(True, marks=native)])
def test_put_ids_are_unique(monkeypatch: pytest.MonkeyPatch, is_native: bool) -> None:
    if not is_native:
        monkeypatch.setattr(arguments, "_native", None)
    ids = [put_id for count in (0, 1, 64, 3000, 3000) for put_id in arguments._new_put_ids(count)]
    assert len(set(ids)) == len(ids) == 6065 and set(map(len, ids)) == {16}


@native
def test_counter_in_put_ids_wraps_around_to_zero() -> None:
    ids = module().put_ids(b"s" * 12 + b"\xff\xff\xff\xfe", 4)
    assert [one[12:].hex() for one in ids] == ["fffffffe", "ffffffff", "00000000", "00000001"]
    for seed, count in ((b"short", 1), (bytes(16), -1)):
        with pytest.raises(ValueError, match="seed"):
            module().put_ids(seed, count)


@pytest.mark.parametrize("of", [None, pytest.param(module(), marks=native)])
def test_missing_values_add_nothing_to_the_byte_size_of_a_batch(
    monkeypatch: pytest.MonkeyPatch, of: Any
) -> None:
    """A get of an absent key returns None as its state."""
    monkeypatch.setattr(arguments, "_native", of)
    assert arguments.size_of(([b"ab", None],)) == 2
    assert [arguments.longest_of(some) for some in ([], [None], (b"a", b"abc", None, b"ab"))] == [
        0,
        0,
        3,
    ]
    assert arguments.size_of(([b"ab", b"c"], [None, b"defg"], [b"not counted"])) == 7


def test_batch_of_text_keys_fails_only_those_that_cannot_be_encoded() -> None:
    keys = ["é", "\ud83d", "\ude00"]  # the halves of a surrogate pair
    for valid, invalid in (
        arguments.valid_keys(keys),
        arguments.valid_puts(dict.fromkeys(keys, b"")),
    ):
        assert arguments.keys_bytes(list(valid)) == ["é".encode()]
        assert list(invalid) == keys[1:]


def test_each_context_of_a_batch_goes_with_its_key_and_must_be_bytes() -> None:
    keys, values = ["a", "b", "c"], [b""] * 3
    assert arguments.put_columns(keys, values, {"c": b"3", "a": b""}, None)[2] == [b"", None, b"3"]
    with pytest.raises(WrongTypeError, match="a context must be bytes"):
        arguments.put_columns(keys, values, {"a": b"1", "b": "2"}, None)
