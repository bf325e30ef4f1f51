"""Tests how `cloudpickle` values are marked, and told apart without a mark.

The samples of other Pythons are in tests/stored/test_bytecode.py.
"""

import opcode
import pickle
import pickletools
import sysconfig
import types
from pathlib import Path

import cloudpickle
import pytest

from dynamo_ray import DecodeError, Sibling, codec
from dynamo_ray.cluster import dataset_reading
from dynamo_ray.codecs import bytecode

CODEC = codec("cloudpickle")
OWN = (lambda: 7).__code__.co_code
OLDER = bytes([149, 0, 103, 1]).ljust(len(OWN), b"\0")  # such a function in Python 3.13


def of_older_python(value, dumps=cloudpickle.dumps):
    data = dumps(value)
    assert OWN in data
    return data.replace(OWN, OLDER)


def test_only_values_with_bytecode_are_marked_and_all_are_ordinary_pickles():
    for value in [1, "a"], types.CodeType, Sibling(b"", 1), len:
        assert CODEC.encode(value) == cloudpickle.dumps(value)
    data = CODEC.encode({"deep": [lambda: 7]})
    assert bytecode.python_in_mark(data) == "3.14"
    assert pickle.loads(data)["deep"][0]() == pickle.loads(pickletools.optimize(data))["deep"][0]()


@pytest.mark.parametrize("beside", ["", "x" * 5000, Sibling], ids=["short", "long", "our class"])
def test_mark_decides_whatever_the_bytecode_looks_like(beside):
    data = CODEC.encode([beside, lambda: 7])
    assert CODEC.decode(data)[1]() == 7
    with pytest.raises(DecodeError, match=r"Python 3\.16, which would crash Python 3\.14"):
        CODEC.decode(data.replace(b"bytecode 3.14", b"bytecode 3.16"))


@pytest.mark.parametrize("dumps", [CODEC.encode, cloudpickle.dumps], ids=["marked", "unmarked"])
def test_later_python_refuses_the_values_of_this_one(monkeypatch, dumps):
    data = dumps(lambda: 7)
    monkeypatch.setattr(bytecode, "RUNNING", "3.15")
    with pytest.raises(DecodeError, match=r"Python 3\.14, which would crash Python 3\.15"):
        CODEC.decode(data)


@pytest.mark.parametrize("protocol", [3, 4, 5])
def test_unmarked_bytecode_is_found_wherever_a_frame_ends(protocol):
    def dumps(value):
        return cloudpickle.dumps(value, protocol)

    for length in range(65_000, 65_536, 3):
        value = ["x" * length, lambda: 7]
        assert CODEC.decode(dumps(value))[1]() == 7
        with pytest.raises(DecodeError, match=r"Python 3\.13"):
            CODEC.decode(of_older_python(value, dumps))


def test_pickle_within_bytes_does_not_decide():
    own, older = cloudpickle.dumps(lambda: 7), of_older_python(lambda: 7)
    assert CODEC.decode(cloudpickle.dumps([older, lambda: 7]))[1]() == 7
    assert CODEC.decode(cloudpickle.dumps([older, types.ModuleType])) == [older, types.ModuleType]
    outer = of_older_python([b"x" * len(own), lambda: 7]).replace(b"x" * len(own), own)
    with pytest.raises(DecodeError, match=r"Python 3\.13"):
        CODEC.decode(outer)


@pytest.mark.extended
def test_pickle_of_rays_cloudpickle_is_checked():
    from ray import cloudpickle as rays

    value = ["x" * 5000, lambda: 7]
    assert CODEC.decode(rays.dumps(value))[1]() == 7
    with pytest.raises(DecodeError, match=r"Python 3\.13"):
        CODEC.decode(of_older_python(value, rays.dumps))


def test_dataset_names_the_key_of_a_refused_value():
    read = types.SimpleNamespace(codec="cloudpickle", decodes=True, siblings=None)
    with pytest.raises(DecodeError, match=r"(?s)Python 3\.13.*the key b'cart'"):
        dataset_reading._value(read, b"cart", [Sibling(of_older_python(lambda: 7), 0)])


def test_no_instruction_of_this_python_has_the_number_of_an_older_resume():
    assert opcode.opmap["RESUME"] == 128 and not {149, 151} & set(opcode.opmap.values())


@pytest.mark.extended
def test_no_code_of_the_standard_library_is_taken_for_that_of_another_python():
    paths = Path(sysconfig.get_path("stdlib")).glob("*.py")
    codes = [compile(path.read_bytes(), path, "exec") for path in paths]
    for code in codes:
        codes += [one for one in code.co_consts if isinstance(one, types.CodeType)]
    assert len(codes) > 5000
    assert {bytecode.python_by_content(cloudpickle.dumps(code)) for code in codes} == {"3.14"}
