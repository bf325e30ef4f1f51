"""Version 1 of the objects format is read and written unchanged. Never rewrite the samples."""

from __future__ import annotations

import sys
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path, PurePosixPath
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pydantic
import pytest

from dynamo_ray import codec

SAMPLES = Path(__file__).parent / "objects"
VALUE = {
    "plain": [None, True, -1, 0.1, "ü", b"\xff"],
    (1, "key"): [{1, 2}, frozenset({3}), bytearray(b"a"), UUID(int=7)],
    "numbers": [2**64, -(2**70), 1 + 2j, Decimal("1.50")],
    "times": [
        date(2020, 2, 29),
        time(1, 2, 3, 4),
        timedelta(-1, 2, 3),
        datetime(2020, 1, 1, tzinfo=UTC),
        datetime(2020, 1, 1, tzinfo=timezone(timedelta(hours=-5), "EST")),
        datetime(2020, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Paris")),
    ],
    "scalars": [np.float32(1.5), np.datetime64(1, "ns"), np.str_("ü"), np.bytes_(b"a")],
    "arrays": [np.arange(6, dtype=">i2").reshape(2, 3), np.array(["a", "bc"])],
}
TABLE = pa.table({"n": [1, None], "s": ["a", "b"]})


def test_object_codec_decodes_its_golden_file_and_encodes_the_same_bytes() -> None:
    stored = (SAMPLES / "values").read_bytes()
    assert repr(codec("objects").decode(stored)) == repr(VALUE)
    assert codec("objects").encode(VALUE) == stored


def test_arrow_table_encoded_in_format_version_1_can_still_be_decoded() -> None:
    assert codec("objects").decode((SAMPLES / "table").read_bytes()) == TABLE


class Patch(pydantic.BaseModel):
    price: int = 1
    parts: list[object]


PATCH = Patch(
    parts=[
        Path("a"),
        PurePosixPath("b"),
        deque([1], 2),
        OrderedDict(b=1, a=2),
        Counter("aab"),
        defaultdict(list, a=[1]),
    ]
)


def test_paths_collections_and_unset_fields_keep_their_stored_form() -> None:
    back = codec(Patch).decode(stored := (SAMPLES / "patch").read_bytes())
    assert (repr(back), back.model_fields_set) == (repr(PATCH), {"parts"})
    assert codec(Patch).encode(PATCH) == stored


def test_tensors_keep_their_stored_form(monkeypatch: pytest.MonkeyPatch) -> None:
    """This needs no torch. tests/codecs/test_tensors.py reads and writes the sample with it."""
    stored = (SAMPLES / "tensors").read_bytes()
    monkeypatch.setitem(sys.modules, "torch", None)
    with pytest.raises(ValueError, match=r"holds a PyTorch tensor.*; install it"):
        codec("objects").decode(stored)
    monkeypatch.setattr("dynamo_ray.codecs.tensors.from_fields", lambda *fields: fields)
    assert codec("objects").decode(stored) == [
        ("bfloat16", [2, 2], False, False, bytes.fromhex("803f 00c0 003f 4040")),
        ("float32", [1], True, True, bytes.fromhex("0000c03f")),
        ("bool", [], False, False, b"\x01"),
    ]


def test_metadata_of_a_state_dict_keeps_its_stored_form():
    state = codec("objects").decode(stored := (SAMPLES / "state_dict").read_bytes())
    assert (state, state._metadata) == (OrderedDict(eps=0.5), {"": {"version": 3}})
    assert codec("objects").encode(state) == stored
