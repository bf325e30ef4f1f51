"""Tests that the C functions on whole columns give the same results as the Python ones."""

import random

import pytest

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.versions import columns
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.restoring import restorer_id
from dynamo_ray.core.versions.version import decode, siblings
from dynamo_ray.native import module
from dynamo_ray.native.columns import highest_writers
from tests.core.histories import state, version
from tests.native.node_paths import compiled
from tests.native.test_blocks import many_states

pytestmark = compiled
WRITER = restorer_id(1, bytes(8))


def damaged_states():
    rng = random.Random(1)
    for one in many_states():
        at = rng.randrange(min(len(one), 150))
        yield from (one[:at], one[:at] + rng.randbytes(1) + one[at + 1 :])


@pytest.mark.parametrize("magic", [b"", b"ma", b"magic"])
def test_shapes_and_values_are_equal_even_for_damaged_states(magic):
    starts = [state(version(Dot(WRITER, 1), b"magic!"[:size])) for size in range(7)]
    states = [*many_states(), *starts, *damaged_states()]
    expiries = {x.expiry_ms for one in many_states() for x in decode(one).versions}
    for now_ms in {one + step for one in sorted(expiries)[:4] for step in (-1, 0)}:
        shapes = columns.shapes_of(states, now_ms, magic)
        assert module().shapes_of(states, now_ms, magic) == shapes
        assert set(shapes) == set(columns.Shape)
    assert module().values_of(states) == columns.values_of(states)


def test_highest_writers_are_equal():
    rng = random.Random(1)
    for size in [0, 1, 2, 5, 30] * 40:
        states = rng.sample(many_states(), size)
        assert sorted(module().highest_writers(states)) == columns.highest_writers(states)


@pytest.mark.parametrize("nodes", [64, 65])
def test_highest_writers_include_any_number_of_nodes(nodes):
    writers = [bytes([node + 1]) * 30 for node in range(nodes)]
    assert highest_writers([state(version(Dot(one, 1), b"v")) for one in writers]) == writers


@pytest.mark.parametrize("writer", [WRITER, bytes(7) + b"\1" * 23, b"\xff" * 30])
def test_overwriting_states_are_equal(writer):
    replaced = many_states()
    assert any(decode(one).clock.beyond for one in replaced)
    saved = random.Random(1).choices([x for x in replaced if siblings(x) == 1], k=len(replaced))
    keys = [b"k" * (row % 300) for row in range(len(saved))]
    states = module().overwriting_all(keys, replaced, saved, writer, 77)
    assert states == columns.overwriting_all(keys, replaced, saved, writer, 77)
    several = max(replaced, key=siblings)
    for old, new in (states[0], saved[0]), (saved[0], several), (b"", saved[0]), (several, b""):
        assert module().overwriting_all([b"k"], [old], [new], writer, 77) is None
    assert module().overwriting_all(keys, [], saved, writer, 77) is None


@pytest.mark.parametrize("partitions", [1, 7, 256, 65536])
def test_partitions_are_equal(partitions):
    keys = [random.Random(size).randbytes(size // 3) for size in range(403)]
    assert module().partitions_of(keys, partitions) == [partition_of(k, partitions) for k in keys]


@pytest.mark.parametrize("column", [[None], ["text"], (b"",)])
def test_column_of_another_type_is_refused(column):
    with pytest.raises(TypeError):
        module().shapes_of(column, 0, b"")
