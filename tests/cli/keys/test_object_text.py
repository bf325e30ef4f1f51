"""Tests of how `get` shows values of the codec "objects"."""

import json
import pickle
import sys
from datetime import date
from decimal import Decimal

import numpy
import pyarrow
import pytest

from cli.keys.object_text import object_json
from dynamo_ray.codecs.objects import encode
from tests.cli.conftest import Command
from tests.support.loopback import Threaded


@pytest.mark.extended
def test_get_shows_an_object_as_json_unless_a_pipe_takes_the_one_value(
    dr: Command, carts: Threaded, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = pyarrow.table({"\x1b[2J": [1]})  # Arrow prints the names of columns unescaped
    value = encode({"seen": date(2026, 1, 2), "vector": numpy.zeros(768), "table": table})
    dr("put", "user", "-", stdin=value)
    dr("put", "user", "-", "--exact", stdin=value)
    dr("put", "damaged", "-", stdin=value[:20])
    assert dr("get", "user").out == value
    shown = {"seen": "2026-01-02", "vector": [0.0] * 768, "table": [{"\x1b[2J": 1}]}
    assert json.loads(dr("get", "--prefix", "user").out.removeprefix(b"user\t")) == shown
    assert dr("get", "user", "--json").json["values"][0]["contents"] == shown
    assert dr("get", "user", "--all").json["contents"] == shown
    assert dr("get", "user", "--json", "--exact").json["contents"] == shown
    assert "contents" not in dr("get", "damaged", "--json").json["values"][0]
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    for arguments in (["user"], ["user", "--exact"], ["--prefix", "user"]):
        out = dr("get", *arguments).out
        assert b'"seen": "2026-01-02",' in out
        assert len(out) < 400 and b"\x1b" not in out
    assert dr("get", "damaged").out.startswith(rb"\xc1OBJ")


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, "null"),
        ([float("nan"), -float("inf"), Decimal("1.50")], '["NaN", "-Infinity", "1.50"]'),
        ({(1, 2): {10, 9}, "b": b"\xff"}, '{"[1, 2]": [9, 10], "b": {"base64": "/w=="}}'),
        ({1: "a", "1": "b"}, '[[1, "a"], ["1", "b"]]'),
        (numpy.array([1], "M8[ns]"), '["1970-01-01T00:00:00.000000001"]'),
        (numpy.float32(0.5), "0.5"),
        (numpy.empty((10**12, 0)), ""),
    ],
)
def test_json_of_an_object_shows_every_part(value, text):
    assert object_json(encode(value)) == text


def test_pickle_is_not_decoded():
    assert object_json(pickle.dumps({"a": 1})) == ""
