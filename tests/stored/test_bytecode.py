"""Tests that `cloudpickle` values of any Python load, unless they hold another Python's bytecode.

`pickles/write_bytecode.py` wrote the samples with each Python: `unmarked.json.xz` with release
0.11, and `marked.json.xz` with the first code that marks them. They are never regenerated.
"""

import asyncio
import base64
import datetime
import json
import lzma
import pickle
import types
from pathlib import Path

import pytest

import dynamo_ray
from dynamo_ray.testing import InProcessCluster

CODEC = dynamo_ray.codec("cloudpickle")
SAMPLES = {
    (kind, python): {name: base64.b64decode(text) for name, text in values.items()}
    for kind in ("unmarked", "marked")
    for python, values in json.loads(
        lzma.decompress((Path(__file__).parent / f"pickles/{kind}.json.xz").read_bytes())
    ).items()
}


@pytest.mark.parametrize(("kind", "python"), [one for one in SAMPLES if one[1] != "3.14"])
def test_bytecode_of_another_python_is_refused(kind, python):
    values = [data for name, data in SAMPLES[kind, python].items() if name.startswith("code: ")]
    assert len(values) == 8
    named = "3.11 or 3.12" if python in ("3.11", "3.12") else python
    release = " and dynamo_ray 0.11" if kind == "unmarked" else ""
    for data in values:
        with pytest.raises(dynamo_ray.DecodeError) as raised:
            CODEC.decode(data)
        assert f"bytecode of Python {named}, which would crash Python 3.14;" in str(raised.value)
        assert f"the Python that wrote it{release}, and write it again" in str(raised.value)


@pytest.mark.parametrize("kind", ["unmarked", "marked"])
@pytest.mark.parametrize("decode", [CODEC.decode, pickle.loads], ids=["codec", "pickle"])
def test_bytecode_of_this_python_runs(kind, decode):
    value = {name[6:]: decode(data) for name, data in SAMPLES[kind, "3.14"].items()}
    assert value["lambda"]() == value["closure"](1) == value["nested"](3)(4) == 7
    assert next(value["generator"]()) == asyncio.run(value["coroutine"]()) == 7
    assert value["class body"]().size == 7
    assert value["dataclass"] == type(value["dataclass"])(["milk"])
    code_type, _, _, code = value["after its class and bytes"]
    assert code_type is types.CodeType and types.FunctionType(code, {})() == 7


@pytest.mark.parametrize(("kind", "python"), SAMPLES)
def test_values_without_bytecode_load_from_any_python(kind, python):
    samples = SAMPLES[kind, python]
    value = {name: CODEC.decode(samples[name]) for name in samples if not name.startswith("code: ")}
    assert value["plain"] == {"items": ["milk"], "day": datetime.date(2027, 1, 9)}
    assert (value["enum"].name, value["class without methods"].size) == ("RED", 3)
    assert value["class of code"] is value["pickle in bytes"][0] is types.CodeType


def test_mark_keeps_its_stored_form():
    mark = b"\x80\x05\x8c\x19dynamo_ray bytecode 3.14\n0"
    assert SAMPLES["marked", "3.14"]["code: lambda"].startswith(mark)
    assert CODEC.encode(lambda: 7).startswith(mark)


@pytest.mark.extended
def test_every_read_of_a_client_refuses_the_value_and_a_put_replaces_it():
    data = SAMPLES["unmarked", "3.11"]["code: dataclass"]
    with InProcessCluster(), dynamo_ray.connect("shop", timeout_s=10) as raw:
        client = raw.with_options(codec="cloudpickle")
        raw.put("cart", data)
        raw.exact.put("cart", data)
        for one in data, CODEC.encode("milk"):
            raw.put("both", one, dynamo_ray.CONCURRENT, w=3)
        reads = [
            lambda: client.get("cart").value,
            lambda: client.get("cart").siblings,
            lambda: client.get_many(["cart"])["cart"].value,
            lambda: [found.value for _, found in client.scan("cart")],
            lambda: client.update("cart", lambda cart: cart),
            lambda: client.get("both").resolved(dynamo_ray.last_write_wins),
            lambda: client.exact.get("cart"),
            lambda: client.exact.update("cart", lambda cart: cart),
        ]
        for read in reads:
            with pytest.raises(dynamo_ray.DecodeError) as raised:
                read()
            assert str(raised.value).endswith(
                "': the value holds bytecode of Python 3.11 or 3.12, which would crash Python 3.14;"
                " read it with the Python that wrote it and dynamo_ray 0.11, and write it again"
                ' with another codec, such as "objects"'
            )
            assert raised.value.key in ("cart", "both", b"cart")
        assert raw.get("cart").value == raw.exact.get("cart").value == data
        client.put("cart", ["milk"])
        assert client.get("cart").value == ["milk"]
