"""Tests of Merkle trees: roots are equal exactly if the contents are, in any update order."""

from collections.abc import Mapping
from hashlib import blake2b

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.replica.forest import MerkleForest
from dynamo_ray.core.replica.merkle import (
    BRANCHES,
    BUCKETS,
    BUCKETS_PER_BRANCH,
    EMPTY_DIGEST,
    WIDTH,
    MerkleTree,
    bucket_of,
    differing,
    root_of,
)
from dynamo_ray.core.versions.version import digest, hide_expired
from tests.core.histories import dot, state, version

KEYS = [b"k%d" % i for i in range(40)]
STATES = [state(version(dot("a", n), value)) for n, value in ((1, b"v"), (1, b"w"), (2, None))]
CONTENTS = st.dictionaries(st.sampled_from(KEYS), st.sampled_from(STATES))
CHANGES = st.lists(st.tuples(st.sampled_from(KEYS), st.sampled_from([*STATES, None])), max_size=60)


def root(forest: MerkleForest, partition: int = 0) -> bytes:
    """Finish hashing the partition and return the root of its Merkle tree."""
    while not forest.is_ready(partition):
        forest.on_tick()
    return root_of(forest.branches(partition))


def from_scratch(held: Mapping[bytes, bytes]) -> bytes:
    """Compute the Merkle root of `held` in one pass, as a reference for the incremental tree."""

    def over(row: bytes) -> bytes:
        return blake2b(row, digest_size=16).digest() if any(row) else EMPTY_DIGEST

    rows = []
    for bucket in range(BUCKETS):
        keys = sorted(key for key in held if bucket_of(key) == bucket)
        parts = [len(key).to_bytes(4, "big") + key + digest(held[key]) for key in keys]
        rows.append(blake2b(b"".join(parts), digest_size=16).digest() if keys else EMPTY_DIGEST)
    step = BUCKETS_PER_BRANCH
    branches = [over(b"".join(rows[i : i + step])) for i in range(0, BUCKETS, step)]
    return over(b"".join(branches))


@pytest.mark.extended
@given(CONTENTS, CONTENTS)
def test_roots_are_equal_exactly_for_equal_contents(
    one: dict[bytes, bytes], other: dict[bytes, bytes]
) -> None:
    assert (root(MerkleForest([one])) == root(MerkleForest([other]))) == (one == other)


@pytest.mark.extended
@given(CONTENTS, CHANGES, st.integers(1, 5))
def test_incremental_tree_equals_a_tree_built_from_scratch(
    held: dict[bytes, bytes], changes: list[tuple[bytes, bytes | None]], often: int
) -> None:
    forest = MerkleForest([held])
    root(forest)
    for i, (key, new) in enumerate(changes):
        if new is None:
            held.pop(key, None)
        else:
            held[key] = new
        forest.on_changed([0], [key])
        if i % often == 0:
            assert root(forest) == from_scratch(held)
    assert root(forest) == from_scratch(held)
    backwards = dict(reversed(held.items()))
    assert root(MerkleForest([backwards])) == from_scratch(held)


def test_fully_rehashed_tree_keeps_no_old_digests() -> None:
    tree, every = MerkleTree(), bytearray(b"\1") * BUCKETS
    tree.on_hashed(every, {bucket: b"d" * len(EMPTY_DIGEST) for bucket in range(BUCKETS)})
    tree.on_hashed(every, {BUCKETS - 1: b"e" * len(EMPTY_DIGEST)})
    alone = MerkleTree()
    alone.on_hashed(every, {BUCKETS - 1: b"e" * len(EMPTY_DIGEST)})
    assert tree.branches == alone.branches and not any(tree.branches[: WIDTH - len(EMPTY_DIGEST)])
    assert [tree.buckets(i) for i in range(BRANCHES)] == [alone.buckets(i) for i in range(BRANCHES)]


def test_purging_an_expired_value_does_not_change_the_merkle_root() -> None:
    expiring = state(version(dot("a", 1), b"v" * 50)._replace(expiry_ms=5))
    other = state(version(dot("a", 1), b"w" * 50)._replace(expiry_ms=5))
    purged = hide_expired(expiring, 10)
    assert len(purged) < len(expiring)
    assert root(MerkleForest([{b"k": expiring}])) == root(MerkleForest([{b"k": purged}]))
    assert root(MerkleForest([{b"k": expiring}])) != root(MerkleForest([{b"k": other}]))


def test_empty_partition_has_a_root_of_zeros() -> None:
    assert root(MerkleForest([{}])) == EMPTY_DIGEST == root_of(bytes(WIDTH))
    held = {b"k": STATES[0]}
    forest = MerkleForest([held])
    assert root(forest) != EMPTY_DIGEST
    del held[b"k"]
    forest.on_changed([0], [b"k"])
    assert root(forest) == EMPTY_DIGEST


def test_rehashed_bucket_that_became_empty_has_no_digest() -> None:
    """Covers both rehashing all buckets and rehashing only the empty one."""
    for taken in (bytearray(b"\1") * BUCKETS, bytearray(5) + b"\1" + bytearray(BUCKETS - 6)):
        tree = MerkleTree()
        tree.on_hashed(bytearray(b"\1") * BUCKETS, {5: b"x" * 16, 6: b"y" * 16})
        tree.on_hashed(taken, {6: b"y" * 16} if taken[6] else {})
        assert tree.buckets(0) == bytes(6 * 16) + b"y" * 16 + bytes(25 * 16)


def test_comparison_of_two_trees_finds_the_differing_bucket() -> None:
    one, other = MerkleTree(), MerkleTree()
    one.on_hashed(bytearray(b"\1") * BUCKETS, {5: b"x" * 16, 700: b"y" * 16})
    other.on_hashed(bytearray(b"\1") * BUCKETS, {5: b"x" * 16, 700: b"z" * 16})
    assert differing(one.branches, other.branches) == [700 // BUCKETS_PER_BRANCH]
    branch = 700 // BUCKETS_PER_BRANCH
    assert differing(one.buckets(branch), other.buckets(branch)) == [700 % BUCKETS_PER_BRANCH]
    assert len(one.branches) == len(one.buckets(0)) == WIDTH == BRANCHES * 16


def test_keys_spread_over_the_buckets() -> None:
    counts = [0] * BUCKETS
    for i in range(20_000):
        counts[bucket_of(b"user:%09d" % i)] += 1
    assert max(counts) < 3 * 20_000 / BUCKETS
