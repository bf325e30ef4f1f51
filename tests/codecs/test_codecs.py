"""Tests of the codecs, which are always chosen by name and never by inspecting the bytes."""

from __future__ import annotations

import json
import math
import os
import pickle
from pathlib import Path
from typing import Any

import cloudpickle
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray import DynamoError, WrongTypeError, codec

plain = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**53), 2**53) | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=10,
)


@pytest.mark.extended
@pytest.mark.parametrize("name", ["json", "msgpack", "cloudpickle"])
@given(value=plain)
def test_plain_values_round_trip(name: str, value: Any) -> None:
    chosen = codec(name)
    encoded = chosen.encode(value)
    assert type(encoded) is bytes
    assert chosen.decode(encoded) == value


@given(st.text())
def test_text_round_trips(value: str) -> None:
    assert codec("utf8").decode(codec("utf8").encode(value)) == value


@given(st.binary())
def test_bytes_round_trip(value: bytes) -> None:
    assert codec("bytes").decode(codec("bytes").encode(value)) == value
    assert codec("msgpack").decode(codec("msgpack").encode(value)) == value


def test_tables_round_trip() -> None:
    table = pa.table({"n": [1, 2, 3], "s": ["a", None, "c"]})
    assert codec("arrow").decode(codec("arrow").encode(table)) == table
    assert codec("arrow").decode(codec("arrow").encode({"n": [1]})).to_pylist() == [{"n": 1}]


def test_cloudpickle_codec_restores_function() -> None:
    encoded = codec("cloudpickle").encode(lambda x: x + 1)
    assert codec("cloudpickle").decode(encoded)(1) == 2
    assert codec("bytes").decode(encoded) == encoded
    for other in ("utf8", "json", "msgpack", "arrow"):
        with pytest.raises(ValueError):
            codec(other).decode(encoded)


def test_invalid_bytes_are_a_value_error() -> None:
    table = codec("arrow").encode({"n": [1, 2], "s": ["a", None]})
    for name, invalid in [
        ("arrow", b"\x80\x05\x95\x80"),  # a negative length
        ("arrow", table[:-20]),
        ("arrow", table[:40] + bytes(40) + table[80:]),
        ("msgpack", b"\x81\x90\x01"),  # a list as a key
        ("json", b"[" * 100_000),
        ("utf8", b"\xff"),
    ]:
        with pytest.raises(ValueError):
            codec(name).decode(invalid)


def test_json_is_compact_and_keeps_unicode() -> None:
    assert codec("json").encode({"a": [1, "ü"]}) == '{"a":[1,"ü"]}'.encode()


def test_json_nan_and_msgpack_integer_keys_written_by_older_releases_still_decode() -> None:
    assert math.isnan(codec("json").decode(b"NaN"))
    assert codec("msgpack").decode(b"\x81\x01\xa1a") == {1: "a"}


keys = st.none() | st.booleans() | st.integers(-9, 9) | st.floats() | st.text(max_size=3)
anything = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.binary(),
    lambda inner: (
        st.lists(inner)
        | st.tuples(inner, inner)
        | st.sets(keys)
        | st.dictionaries(keys | st.binary(max_size=3) | st.tuples(keys), inner)
    ),
    max_leaves=10,
)


def as_decoded(name: str, value: Any) -> Any:
    """Return `value` as it should be after a round trip: tuples become lists, JSON keys strings."""
    if isinstance(value, list | tuple):
        return [as_decoded(name, one) for one in value]
    if isinstance(value, dict):
        as_text = name == "json"
        return {
            (json.dumps(key) if as_text and not isinstance(key, str) else key): as_decoded(
                name, one
            )
            for key, one in value.items()
        }
    return value


@pytest.mark.extended
@pytest.mark.parametrize("name", ["bytes", "utf8", "json", "msgpack", "arrow"])
@given(value=anything)
def test_any_value_round_trips_or_is_refused(name: str, value: Any) -> None:
    try:
        encoded = codec(name).encode(value)
    except DynamoError:
        return
    back = codec(name).decode(encoded)
    if name == "arrow":
        assert isinstance(back, pa.Table)
    else:
        assert repr(back) == repr(as_decoded(name, value) if name in ("json", "msgpack") else value)


@pytest.mark.parametrize(
    "name, value, kind",
    [
        ("bytes", 5, TypeError),
        ("bytes", [1, 2], TypeError),
        ("bytes", "text", TypeError),
        ("bytes", None, TypeError),
        ("bytes", np.int64(5), TypeError),
        ("utf8", b"bytes", TypeError),
        ("utf8", "\ud800", ValueError),
        ("json", {"a": [math.nan]}, ValueError),
        ("json", {"a": {1: "a", "1": "b"}}, ValueError),
        ("json", {"a": b"bytes"}, TypeError),
        ("msgpack", {(1, 2): "a"}, TypeError),
        ("msgpack", 2**64, ValueError),
        ("msgpack", {1, 2}, TypeError),
        ("arrow", 5, TypeError),
    ],
)
def test_unsupported_value_is_refused(name: str, value: Any, kind: type) -> None:
    with pytest.raises(kind) as caught:
        codec(name).encode(value)
    assert isinstance(caught.value, DynamoError)


@pytest.mark.parametrize("name", ["bytes", "utf8", "json", "msgpack", "arrow", "cloudpickle"])
def test_decode_refuses_input_that_is_not_bytes(name: str, tmp_path: Path) -> None:
    """decode must not treat an int as a count of zero bytes, or a str as a file name."""
    with pytest.raises(WrongTypeError, match=f'codec."{name}".: cannot decode None; check that'):
        codec(name).decode(None)  # type: ignore[arg-type]
    file = tmp_path / "table"
    file.write_bytes(codec("arrow").encode({"n": [1]}))
    texts = [] if name == "json" else [str(file)]  # json.loads also accepts str
    for wrong in (5, np.int64(5), [1, 2], *texts):
        with pytest.raises(WrongTypeError, match="the input must be bytes, not"):
            codec(name).decode(wrong)  # type: ignore[arg-type]
    value = {"n": [1]} if name == "arrow" else b"1" if name == "bytes" else "1"
    encoded = codec(name).encode(value)
    for same in (bytearray(encoded), memoryview(encoded)):
        assert codec(name).decode(same) == codec(name).decode(encoded)  # type: ignore[arg-type]


def test_recursive_value_is_refused() -> None:
    ring: list[Any] = []
    ring.append(ring)
    for name in ("json", "msgpack"):
        with pytest.raises(DynamoError):
            codec(name).encode(ring)


@pytest.mark.parametrize(
    "value", [b"a", bytearray(b"a"), memoryview(b"a"), np.frombuffer(b"a", "b")]
)
def test_bytes_codec_accepts_any_bytes_like_object(value: Any) -> None:
    assert codec("bytes").encode(value) == b"a"


@pytest.mark.parametrize("name", ["bytes", "utf8", "json", "msgpack", "arrow", "cloudpickle"])
@pytest.mark.parametrize("pickler", [pickle, cloudpickle])
def test_codec_can_be_pickled(name: str, pickler: Any) -> None:
    assert pickle.loads(pickler.dumps(codec(name))) == codec(name)


class Bomb:
    """An object that creates the directory `trace` when it is unpickled."""

    def __init__(self, trace: str) -> None:
        self.trace = trace

    def __reduce__(self) -> Any:
        return os.mkdir, (self.trace,)


@pytest.mark.parametrize("name", ["bytes", "utf8", "json", "msgpack", "arrow"])
def test_data_codecs_never_execute_pickled_code(name: str, tmp_path: Path) -> None:
    """A data codec may decode or refuse a malicious pickle, but never executes it."""
    trace = tmp_path / "trace"
    bomb = pickle.dumps(Bomb(str(trace)))
    try:
        codec(name).decode(bomb)
    except ValueError, pa.ArrowInvalid, OSError:
        assert name != "bytes"
    assert not trace.exists()


@pytest.mark.parametrize("name", ["pickle", "", "JSON", "yaml", ["json"]])
def test_unknown_codec_name_is_refused(name: str) -> None:
    with pytest.raises(DynamoError, match=r"no codec .*; choose one of arrow, bytes, cloudpickle"):
        codec(name)
