"""Tests of how Merkle trees are kept up to date within a hashing budget."""

from typing import Any

import pytest

from dynamo_ray.core.messages.messages import Merge, Mint
from dynamo_ray.core.replica import forest as forests
from dynamo_ray.core.replica.forest import (
    COST_PER_KEY,
    COST_PER_STEP,
    COST_PER_TICK,
    MAX_DIRTY_KEYS,
    READY_TICKS,
    MerkleForest,
)
from dynamo_ray.core.replica.merkle import BUCKETS, MerkleTree, bucket_of, root_of
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from tests.core.histories import dot, incarnation, node_id, read_of, state, version
from tests.core.replica.test_merkle import from_scratch, root

STATE, LATER = state(version(dot("a", 1), b"v")), state(version(dot("a", 2), b"w"))
MANY = COST_PER_STEP // COST_PER_KEY + 100


def replica(**held: bytes) -> Replica:
    maps = [{key.encode(): value for key, value in held.items()}]
    made = Replica(node_id("a"), Settings(partitions=1), maps, frozenset({0}))
    made.on_incarnation(incarnation(1))
    return made


def mint(at: Replica, key: bytes, put_id: bytes = b"p" * 16) -> list[Any]:
    return at.on_mint(
        "to", Mint([key], [0], [b"v"], [read_of(at.maps[0].get(key))], [put_id], [0]), 1
    )


def test_merkle_tree_is_updated_after_merge_and_write() -> None:
    at = replica(k=STATE, l=STATE)
    before = root(at.forest)
    at.on_merge("to", Merge([b"k"], [0], [LATER]))
    assert root(at.forest) == from_scratch(at.maps[0]) != before
    mint(at, b"m")
    assert root(at.forest) == from_scratch(at.maps[0])


def test_merkle_tree_is_restored_after_a_failed_append() -> None:
    at = replica(k=STATE)
    before = root(at.forest)
    mint(at, b"k")
    assert root(at.forest) != before
    at.on_append_failed()
    assert root(at.forest) == before


def test_hashing_of_a_large_partition_ends_although_appends_keep_failing() -> None:
    at = replica(**{str(i): STATE for i in range(10 * MANY)})
    for _ in range(20):
        at.on_merge("to", Merge([b"k"], [0], [STATE]))
        at.on_append_failed()
        at.forest.on_tick()
        if at.forest.is_ready(0):
            return
    pytest.fail("a node with a full disk would refuse every comparison")


def test_merkle_tree_is_built_only_on_demand_and_never_for_an_empty_partition() -> None:
    forest = MerkleForest([{b"k": STATE}, {}])
    forest.on_changed([0, 1], [b"k", b"l"])
    forest.on_tick()
    assert not forest._trees and not forest._dirty
    assert forest.is_ready(1)
    assert not forest._trees


def test_merkle_tree_bounds_its_backlog_of_changed_keys() -> None:
    forest = MerkleForest([{b"k": STATE}])
    root(forest)
    for _ in range(MAX_DIRTY_KEYS):
        forest.on_changed([0], [b"k"])
    assert not forest._dirty


def test_hashing_is_limited_per_call_and_per_tick() -> None:
    held = {b"%d" % i: STATE for i in range(MANY)}
    forest = MerkleForest([held, *({**held} for _ in range(9))])
    assert not forest.is_ready(0)  # one call hashes only a limited amount
    assert forest.is_ready(0)
    ready = sum(forest.is_ready(p) or forest.is_ready(p) for p in range(1, 10))
    assert 0 < ready <= COST_PER_TICK // COST_PER_STEP - 1
    for _ in range(50):
        forest.on_tick()
    assert all(forest.is_ready(p) or forest.is_ready(p) for p in range(1, 4))
    assert root_of(forest.branches(0)) == from_scratch(held)


def test_merkle_tree_of_a_few_large_values_is_not_built_in_a_single_step() -> None:
    large = state(version(dot("a", 1), bytes(1024 * 1024)))
    forest = MerkleForest([{b"%d" % i: large for i in range(10)}])
    assert not forest.is_ready(0)


def test_key_that_changes_during_hashing_is_hashed_again() -> None:
    held = {b"%d" % i: STATE for i in range(2 * MANY)}
    forest = MerkleForest([held])
    assert not forest.is_ready(0)
    for key in [b"0", b"new"]:
        held[key] = LATER
        forest.on_changed([0], [key])
    del held[b"7"]
    forest.on_changed([0], [b"7"])
    root(forest)  # finishes the pass that was in progress
    assert root(forest) == from_scratch(held)


def test_merkle_tree_left_unused_for_long_is_rehashed_before_a_comparison() -> None:
    held = {b"%d" % i: STATE for i in range(2 * MANY)}
    forest = MerkleForest([held])
    assert not forest.is_ready(0)
    for _ in range(READY_TICKS + 5):
        forest.on_tick()
    held[b"0"] = LATER
    forest.on_changed([0], [b"0"])
    assert root(forest) == from_scratch(held)


def test_merkle_tree_rehashes_only_the_buckets_with_changed_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    held = {b"%d" % i: STATE for i in range(300)}
    forest = MerkleForest([held])
    root(forest)
    hashed: list[bytes] = []
    entry = forests.entry

    def seen(key: bytes, held_state: bytes) -> bytes:
        hashed.append(key)
        return entry(key, held_state)

    monkeypatch.setattr(forests, "entry", seen)
    forest.on_changed([0], [b"5"])
    root(forest)
    assert b"5" in hashed
    assert {bucket_of(key) for key in hashed} == {bucket_of(b"5")}


def test_all_buckets_of_a_new_merkle_tree_are_marked_as_needing_to_be_hashed() -> None:
    assert sum(MerkleTree().take_stale()) == BUCKETS
