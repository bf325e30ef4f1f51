"""Tests that the C and Python implementations of Found and Written behave alike."""

import gc
import pickle
from typing import Any

import pytest

from dynamo_ray.client import results as found_module
from dynamo_ray.client.results import Found, PyFoundBase, Written, written_of
from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.version import Kind, State, Version, decode, encode
from dynamo_ray.errors import ConflictError
from dynamo_ray.native import module

WRITERS = [bytes([number]) * 30 for number in (1, 2)]
FoundInPython: Any = type("Found", (PyFoundBase,), dict(vars(Found)))
KINDS = [FoundInPython, Found] if module() is not None else [FoundInPython]


def state_of(*payloads: bytes | None) -> bytes:
    """Return an encoded state with one sibling per payload, where None stands for a tombstone."""
    versions = tuple(
        Version(
            Dot(writer, 5),
            Kind.TOMBSTONE if payload is None else Kind.VALUE,
            7,
            0,
            bytes(16),
            payload or b"",
        )
        for writer, payload in zip(WRITERS, payloads, strict=False)
    )
    return encode(State(Clock({one.dot.writer: 5 for one in versions}), versions))


def overwritten(payload: bytes | None) -> bytes:
    """Return an encoded state with two writers and one version."""
    state = decode(state_of(b"old", payload))
    return encode(State(state.clock, state.versions[1:]))


def longest(siblings: Any) -> Any:
    return max((one.value for one in siblings), key=len)


@pytest.mark.parametrize("kind", KINDS, ids=["python", "native"][: len(KINDS)])
def test_result_object_of_a_get_is_the_same_in_python_and_c(kind: Any) -> None:
    for state, value, values in [
        (None, None, ()),
        (state_of(b"value"), b"value", (b"value",)),
        (state_of(b""), b"", (b"",)),
        (state_of(None), None, ()),
        (overwritten(b"value"), b"value", (b"value",)),
        (overwritten(None), None, ()),
        (state_of(b"same", b"same"), b"same", (b"same",)),
        (state_of(b"one", None), b"one", (b"one",)),
        (state_of(b"short", b"longer"), b"longer", (b"short", b"longer")),
    ]:
        one = kind(state, b"seal", True, longest)
        (other,) = kind.all_of([state], [b"seal"], [True], longest)
        assert type(other) is kind
        for found in (one, other):
            assert (found.value, found.values, found.degraded) == (value, values, True)
            assert found.found == bool(values) and found.context.startswith(b"seal")
        if len(values) > 1:
            with pytest.raises(ConflictError):
                assert kind(state, b"seal", False).value
    with pytest.raises(ValueError):
        kind.all_of([None, None], [b"seal"], [False, False], None)


@pytest.mark.parametrize(
    "is_native", [False, True][: len(KINDS)], ids=["python", "native"][: len(KINDS)]
)
def test_result_object_of_a_put_is_the_same_in_python_and_c(
    is_native: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not is_native:
        monkeypatch.setattr(found_module, "_written_of", None)
    results = list(written_of([b"one", b"two"]))
    assert results == [Written(b"one"), Written(b"two")]
    assert set(results) == {Written(b"one"), Written(b"two")}, "equal results should hash alike"
    assert {type(one) for one in results} == {Written} and results[1].context == b"two"
    del results
    gc.collect()


def test_found_result_can_be_pickled() -> None:
    found = pickle.loads(pickle.dumps(Found(state_of(b"value"), b"seal", True)))
    assert (found.value, found.degraded, found.context[:4]) == (b"value", True, b"seal")


def test_found_result_in_reference_cycle_is_freed() -> None:

    class Resolver:
        found: Any = None

        def __call__(self, siblings: Any) -> bytes:
            return b""

    def alive() -> int:
        return sum(type(one) is Resolver for one in gc.get_objects())

    for many in (True, False):
        resolver = Resolver()
        resolver.found = (
            Found.all_of([None], [b""], [False], resolver)
            if many
            else Found(None, b"", False, resolver)
        )
        del resolver
    gc.collect()
    assert not alive()


def test_key_that_a_second_node_has_written_is_read_without_decoding(monkeypatch) -> None:
    found = Found(overwritten(b"value"), b"seal", False)
    monkeypatch.delattr(found_module, "decode")
    assert found and found.values == (b"value",)
