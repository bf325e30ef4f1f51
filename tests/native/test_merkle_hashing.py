"""Tests that the C code hashes Merkle trees exactly like the Python code."""

import random

import pytest

from dynamo_ray.core.replica.forest import DirtyKeys, Hasher, MerkleForest
from dynamo_ray.core.replica.merkle import BUCKETS, WIDTH
from dynamo_ray.core.versions.version import is_simple
from dynamo_ray.native import module, new_map
from dynamo_ray.native.node_path import CompiledHasher
from dynamo_ray.wire.frames import HEADER_BYTES
from tests.native.node_paths import (
    NODES,
    NOW_MS,
    RING,
    WALL_MS,
    Served,
    compiled,
    frame_of,
    history,
    mint_of,
    of_one_route,
)

pytestmark = pytest.mark.extended


@compiled
def test_compiled_merkle_trees_equal_those_of_python() -> None:
    """The trees cover simple and other states of many sizes, with several keys per bucket."""
    plain = Served()
    for seed in range(8):
        for frame in history(seed, Served(NODES[1]), plain, 100):
            plain.ask(frame)
    of: dict[bytes, bytes] = {}
    for number, state in enumerate(state for of in plain.maps for state in of.values()):
        of |= {b"%d of %d" % (number, copy): state for copy in range(20)}
    assert 20 < sum(not is_simple(state) for state in of.values()) < len(of) - 20
    table = new_map()
    table.update(of)
    general, fast = MerkleForest([of]), MerkleForest([table])
    fast.hasher = CompiledHasher(module())
    for changed in ([], [b"0 of 0"], list(of)[:500]):
        of |= zip(changed, reversed(list(of.values())), strict=False)
        table.update(of)
        for forest in (general, fast):
            forest.on_changed([0] * len(changed), changed)
            while not forest.is_ready(0):
                forest.on_tick()
        assert general.branches(0) == fast.branches(0) != bytes(WIDTH)
        assert [general.buckets(0, i) for i in range(32)] == [fast.buckets(0, i) for i in range(32)]


@compiled
def test_c_and_python_mark_the_same_merkle_buckets_for_rehashing() -> None:
    rng = random.Random(9)
    for _ in range(200):
        marks: list[DirtyKeys] = []
        for _ in range(rng.randrange(5)):
            keys = [rng.randbytes(rng.randrange(40)) for _ in range(rng.randrange(20))]
            marks.append(([rng.randrange(6) for _ in keys], tuple(keys)))
        general, fast = ({at: bytearray(BUCKETS) for at in (0, 1, 4)} for _ in range(2))
        if nonempty := [mark for mark in marks if mark[1]]:  # also test the fast path's own columns
            keys, partitions = of_one_route(20)
            node = Served(with_fast_path=True)
            node.fast_path.begin(RING, NOW_MS, WALL_MS)
            node.fast_path.take(frame_of(1, mint_of(keys, partitions, b"v"))[HEADER_BYTES:])
            changes = node.fast_path.end()[-1]
            assert changes is not None
            marks += [nonempty[0], (changes.partitions, changes.keys)]
        Hasher().mark_stale(general, marks)
        CompiledHasher(module()).mark_stale(fast, marks)
        assert general == fast
    for stale, invalid in (
        ({0: bytearray(BUCKETS)}, ([0], [b"a", b"b"])),
        ({0: bytearray(BUCKETS)}, ([0], ["text"])),
        ({0: bytearray(BUCKETS)}, ([None], [b"a"])),
        ({0: bytearray(BUCKETS - 1)}, ([0], [b"a"])),
        ({0: bytes(BUCKETS)}, ([0], [b"a"])),
        ({}, ([0],)),
        ({}, (5, [b"a"])),
    ):
        with pytest.raises((TypeError, ValueError)):
            module().mark_stale(stale, [invalid])
