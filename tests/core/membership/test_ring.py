"""Tests of the ring: partitioning of keys, ownership, and rebalancing when members change."""

import hashlib
import os
import random
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from fractions import Fraction
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.membership.claim import shares
from dynamo_ray.core.membership.ring import (
    Member,
    Ring,
    by_name,
    claim,
    partition_of,
    partitions_of,
    reclaim,
)
from tests.core.costly import costly


def preference_lists(ring: Ring) -> tuple[tuple[bytes, ...], ...]:
    return tuple((*owners, *ring.candidates(owners)) for owners in ring.route_owners)


def member(n: int, zone: str = "", weight: float = 1, machine: str = "") -> Member:
    """Return test node number `n`, with a pseudo-random id that is the same in every run."""
    return Member(hashlib.sha256(b"%d" % n).digest()[:8], f"n{n}", zone, weight, machine)


def by_definition(digest: bytes, q: int) -> int:
    return (int.from_bytes(digest, "big") * q) >> 128


# Partitioning of keys


@pytest.mark.parametrize(
    "key, digest",
    [
        (b"", "d41d8cd98f00b204e9800998ecf8427e"),
        (b"a", "0cc175b9c0f1b6a831c399e269772661"),
        (b"abc", "900150983cd24fb0d6963f7d28e17f72"),
        (b"message digest", "f96b697d7cb7938d525a2f31aaf161d0"),
    ],
)
@pytest.mark.parametrize("q", [1, 2, 3, 5, 16, 100, 256, 257, 512, 1000, 1024, 65536, 2**40])
def test_md5_test_vectors_fall_into_the_expected_partitions(
    key: bytes, digest: str, q: int
) -> None:
    assert partition_of(key, q) == by_definition(bytes.fromhex(digest), q)


def test_partitions_of_sample_keys_never_change() -> None:
    keys = [b"cart:14075", b"a", b"abc", "schlüssel".encode(), b"\x00" * 1024]
    assert partitions_of(keys, 256) == [18, 12, 144, 38, 15]
    assert partitions_of(keys, 1000) == [73, 49, 562, 150, 59]
    assert partitions_of(keys, 7) == [0, 0, 3, 1, 0]


@given(st.binary(max_size=40), st.integers(1, 5000))
def test_partition_is_the_md5_digest_scaled_to_the_partition_count(key: bytes, q: int) -> None:
    found = partition_of(key, q)
    assert found == by_definition(hashlib.md5(key).digest(), q)
    assert 0 <= found < q


@given(st.binary(max_size=40), st.sampled_from([1, 2, 4, 8, 16, 32, 64, 128, 256]))
def test_first_digest_byte_decides_the_partition_if_q_divides_256(key: bytes, q: int) -> None:
    assert partition_of(key, q) == hashlib.md5(key).digest()[0] * q >> 8


def test_partition_of_a_key_is_computed_from_all_sixteen_bytes_of_its_md5_digest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The last eight bytes can carry into the result. No such key is known, so MD5 is mocked."""
    digest = b"\x55" * 8 + b"\xff" * 8
    assert int.from_bytes(digest[:8], "big") * 3 >> 64 == 0
    md5 = Mock(return_value=Mock(digest=lambda: digest))
    monkeypatch.setattr("dynamo_ray.core.membership.ring.md5", md5)
    assert partition_of(b"key", 3) == 1


@given(st.lists(st.binary(max_size=20), max_size=20), st.sampled_from([1, 7, 64, 256, 1000]))
def test_partitions_of_a_batch_match_those_of_single_keys(keys: list[bytes], q: int) -> None:
    assert partitions_of(keys, q) == [partition_of(key, q) for key in keys]


# Ring objects

A, B, C, D = (Member(bytes([i]) * 8, f"n{i}") for i in (1, 2, 3, 4))
SMALL = Ring(3, 2, (A, B, C), (A.node, B.node, B.node, C.node, A.node, B.node))


def test_ring_returns_the_owners_of_each_partition_in_order() -> None:
    assert [SMALL.owners(p) for p in range(3)] == [
        (A.node, B.node),
        (B.node, C.node),
        (A.node, B.node),
    ]


def test_a_preference_list_goes_clockwise_from_the_first_owner() -> None:
    ring = claim([A, B, C, D], partitions=4, copies=2)
    for partition in range(4):
        order = ring.preference(partition)
        start = order.index(ring.owners(partition)[0])
        clockwise = [m.node for m in ring.members] * 2
        start = clockwise.index(order[0])
        spares = [n for n in clockwise[start : start + 4] if n not in ring.owners(partition)]
        assert order == (*ring.owners(partition), *spares)


def test_partitions_with_the_same_owners_share_a_preference_list() -> None:
    assert [SMALL.route_key(p) for p in range(3)] == [0, 1, 0]
    assert preference_lists(SMALL) == ((A.node, B.node, C.node), (B.node, C.node, A.node))


def test_fallback_replicas_come_from_other_zones_first_then_other_machines() -> None:
    def at(i: int, zone: str, machine: str) -> Member:
        return Member(bytes([i]) * 8, "", zone, machine=machine)

    nodes = (
        at(1, "x", "1"),
        at(2, "y", "1"),
        at(3, "x", "1"),
        at(4, "x", "2"),
        at(5, "y", "1"),
        at(6, "z", "1"),
    )
    ring = Ring(1, 2, nodes, (nodes[0].node, nodes[1].node))
    assert [node[0] for node in ring.preference(0)] == [1, 2, 6, 4, 5, 3]


def test_ring_does_not_depend_on_the_order_of_members() -> None:
    assert replace(SMALL, members=(C, A, B)) == SMALL
    assert replace(SMALL, members=(C, A, B)).epoch == SMALL.epoch


@pytest.mark.parametrize(
    "change, message",
    [
        ({"slots": SMALL.slots[:-1]}, "expected 6 slot owners, got 5"),
        ({"slots": (*SMALL.slots[:-1], D.node)}, "assigns slots to nodes that it does not contain"),
        ({"slots": (A.node,) * 6}, "partition 0 has the same owner twice"),
        ({"members": (A, B, C, replace(A, name="again"))}, "same node id"),
        ({"partitions": 0}, "0 partitions"),
    ],
)
def test_invalid_ring_is_refused(change: dict[str, object], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        replace(SMALL, **change)  # type: ignore[arg-type]


@pytest.mark.parametrize("weight", [-1, float("nan"), float("inf")])
def test_weights_are_finite_and_not_negative(weight: float) -> None:
    with pytest.raises(ValueError, match="weight"):
        Member(bytes(8), "n1", weight=weight)


def test_a_node_id_has_eight_bytes() -> None:
    with pytest.raises(ValueError, match="8 bytes long, got 2"):
        Member(b"n1", "n1")


def test_digest_of_a_sample_ring_is_stable_across_releases() -> None:
    assert SMALL.epoch.hex() == "fad5af7cbd684f31"


@pytest.mark.parametrize(
    "other",
    [
        replace(SMALL, members=(A, B, C, D)),
        replace(SMALL, members=(A, B, replace(C, zone="z"))),
        replace(SMALL, members=(A, B, replace(C, machine="z"))),
        replace(SMALL, members=(A, B, replace(C, weight=2))),
        replace(SMALL, slots=SMALL.slots[::-1]),
        replace(SMALL, partitions=2, slots=SMALL.slots[:4]),
        replace(SMALL, partitions=2, copies=3, slots=(A.node, B.node, C.node) * 2),
    ],
)
def test_ring_digest_changes_with_everything_that_decides_owners(other: Ring) -> None:
    assert other.epoch != SMALL.epoch
    assert len(other.epoch) == 8


def test_ring_digest_ignores_node_names_and_number_types_of_weights() -> None:
    same = replace(SMALL, members=(A, B, replace(C, name="renamed", weight=1.0)))
    assert same.epoch == SMALL.epoch


EPOCH_OF_A_CLAIM = """
import hashlib
from dynamo_ray.core.membership.claim import shares
from dynamo_ray.core.membership.ring import Member, claim
ids = [hashlib.sha256(b"%d" % n).digest()[:8] for n in range(7)]
ring = claim({Member(node, "", "xyz"[node[0] % 3], 1 + node[1] % 2) for node in ids})
print(ring.epoch.hex(), [ring.preference(p)[-1].hex() for p in range(0, 256, 50)])
"""


def test_processes_with_different_hash_seeds_compute_the_same_ring() -> None:
    """The two processes use different hash seeds, which changes the iteration order of sets."""
    root = str(Path(__file__).parents[3])
    printed = [
        subprocess.run(
            [sys.executable, "-c", EPOCH_OF_A_CLAIM],
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": root},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    ]
    assert printed[0] == printed[1] != ""


# The ring of a new cluster


def slots_of(ring: Ring) -> Counter[bytes]:
    return Counter(ring.slots)


def firsts_of(ring: Ring) -> Counter[bytes]:
    return Counter(ring.owners(p)[0] for p in range(ring.partitions))


@pytest.mark.parametrize("size", [*range(3, 14), 20, 30, 50])
def test_equal_nodes_get_equal_shares_with_few_distinct_preference_lists(size: int) -> None:
    ring = claim([member(n) for n in range(size)])
    assert {abs(n - Fraction(768, size)) < 1 for n in slots_of(ring).values()} == {True}
    assert {abs(n - Fraction(256, size)) < 1 for n in firsts_of(ring).values()} == {True}
    # Each node is first owner of some partition, so there is at least one route per node.
    assert size <= len(preference_lists(ring)) <= size + 2


def test_load_is_balanced_better_than_in_figure_8_of_the_paper() -> None:
    """Dynamo §6.2 reports a mean-to-maximum load of 0.90 for 30 nodes, N = 3 and Q = 240."""
    ring = claim([member(n) for n in range(30)], partitions=240)
    assert 720 / 30 / max(slots_of(ring).values()) == 1


@pytest.mark.parametrize("size", [5, 10, 30])
def test_partitions_of_a_dead_node_are_spread_over_several_fallback_nodes(size: int) -> None:
    ring = claim([member(n) for n in range(size)])
    for dead in ring.members:
        mine = [p for p in range(256) if dead.node in ring.owners(p)]
        busiest = Counter(ring.preference(p)[3] for p in mine).most_common(1)[0][1]
        assert busiest <= 0.4 * len(mine)


def test_initial_ring_with_fewer_nodes_than_copies_is_refused() -> None:
    with pytest.raises(ValueError, match="3 copies need 3 nodes with a weight above 0, got only 2"):
        claim([member(1), member(2)])
    with pytest.raises(ValueError, match="got only 2"):
        claim([member(1), member(2), member(3, weight=0)])


def test_node_of_weight_0_owns_nothing_but_may_be_a_fallback_replica() -> None:
    ring = claim([member(0, weight=0), *(member(n) for n in range(1, 5))])
    assert slots_of(ring)[member(0).node] == 0
    assert all(member(0).node in ring.preference(p) for p in range(256))


@st.composite
def clusters(draw: st.DrawFn, zoned: bool = True) -> list[Member]:
    """Generate 5 to 14 members with random weights, zones and machines."""
    size = draw(st.integers(5, 14))
    zones = draw(st.integers(1, 5)) if zoned else 1
    weights = st.sampled_from([1, 1, 1, 2, 0.5, 3.7])
    found = []
    for _ in range(size):
        place = f"z{draw(st.integers(1, zones))}", f"m{draw(st.integers(1, 3)) if zoned else 0}"
        node = draw(st.binary(min_size=8, max_size=8).filter(lambda n: n not in taken(found)))
        found.append(Member(node, "", place[0], draw(weights), place[1]))
    return found


def taken(members: list[Member]) -> set[bytes]:
    return {m.node for m in members}


sizes = st.tuples(st.sampled_from([1, 7, 31, 64, 100, 256]), st.integers(1, 5))


@pytest.mark.extended
@given(clusters(), sizes)
@costly
def test_initial_ring_spreads_owners_and_lists_each_node_once_per_partition(
    cluster: list[Member], size: tuple[int, int]
) -> None:
    ring = claim(cluster, *size)
    check_spread(ring)
    for partition in range(ring.partitions):
        order = ring.preference(partition)
        assert order[: ring.copies] == ring.owners(partition)
        assert sorted(order) == sorted(m.node for m in cluster)
        assert preference_lists(ring)[ring.route_key(partition)] == order
    assert len(set(preference_lists(ring))) == len(preference_lists(ring))


def check_spread(ring: Ring) -> None:
    """Assert that each partition's owners are distinct and spread over zones and machines."""
    place = {m.node: m.place for m in ring.members}
    zones = min(ring.copies, len({zone for zone, _ in place.values()}))
    machines = min(ring.copies, len(set(place.values())))
    for partition in range(ring.partitions):
        owners = ring.owners(partition)
        assert len(set(owners)) == ring.copies
        assert len({place[node][0] for node in owners}) == zones
        assert len({place[node] for node in owners}) == machines


@pytest.mark.extended
@given(clusters(zoned=False), sizes)
@costly
def test_replica_counts_and_first_owner_counts_follow_node_weights_without_zones(
    cluster: list[Member], size: tuple[int, int]
) -> None:
    ring = claim(cluster, *size)
    weights = {m.node: Fraction(m.weight) for m in cluster}
    total = sum(weights.values())
    if max(weights.values()) * ring.copies <= total:  # or one node's share would exceed Q
        for node, weight in weights.items():
            share = ring.partitions * weight / total
            assert abs(slots_of(ring)[node] - ring.copies * share) < 1
            assert abs(firsts_of(ring)[node] - share) < 1


@pytest.mark.extended
@given(clusters(), st.randoms(use_true_random=False))
@costly
def test_initial_ring_does_not_depend_on_the_order_of_members(
    cluster: list[Member], chance: random.Random
) -> None:
    shuffled = chance.sample(cluster, len(cluster))
    assert claim(shuffled) == claim(cluster)
    assert claim(shuffled).epoch == claim(cluster).epoch


# Membership changes


def moves(before: Ring, after: Ring) -> list[tuple[bytes, bytes]]:
    both = zip(before.slots, after.slots, strict=True)
    return [(old, new) for old, new in both if old != new]


@pytest.mark.extended
@given(clusters())
@costly
def test_rebalancing_with_unchanged_members_moves_nothing(cluster: list[Member]) -> None:
    ring = claim(cluster)
    assert reclaim(ring, reversed(cluster)) == ring


@pytest.mark.parametrize("size", [3, 4, 5, 7, 9, 12, 20])
def test_joining_node_takes_its_share_and_little_else_moves(size: int) -> None:
    """As in Dynamo §6.2, the new node takes slots from the others until all have equal shares."""
    before = claim([member(n) for n in range(size)])
    after = reclaim(before, [*before.members, member(size)])
    share = 768 / (size + 1)
    assert all(abs(n - share) < 1 for n in slots_of(after).values())
    assert abs(firsts_of(after)[member(size).node] - share / 3) < 3
    assert sum(new != member(size).node for _, new in moves(before, after)) <= 5


@pytest.mark.parametrize("size", [4, 5, 7, 9, 12, 20])
def test_replicas_of_a_leaving_node_are_spread_evenly_over_the_remaining_nodes(size: int) -> None:
    before = claim([member(n) for n in range(size)])
    after = reclaim(before, [member(n) for n in range(1, size)])
    assert all(abs(n - 768 / (size - 1)) < 1 for n in slots_of(after).values())
    kept = [old for old, _ in moves(before, after) if old != member(0).node]
    assert len(kept) <= 30


def test_replacement_of_a_node_moves_only_that_nodes_replicas() -> None:
    before = claim([member(n) for n in range(6)])
    after = reclaim(before, [member(n) for n in range(1, 7)])
    assert set(moves(before, after)) == {(member(0).node, member(6).node)}


def test_ring_stays_balanced_while_nodes_join_one_by_one() -> None:
    ring = claim([member(n) for n in range(3)])
    for size in range(4, 13):
        ring = reclaim(ring, [member(n) for n in range(size)])
        assert all(abs(n - 768 / size) < 1 for n in slots_of(ring).values())


def test_newly_added_third_zone_gets_a_replica_of_every_partition() -> None:
    two = claim([member(n, "xy"[n % 2]) for n in range(6)])
    three = reclaim(two, [*two.members, *(member(n, "z") for n in (6, 7, 8))])
    check_spread(three)
    assert all(abs(n - 768 / 9) <= 6 for n in slots_of(three).values())


@pytest.mark.extended
@given(clusters(), clusters(), st.integers(0, 5))
@costly
def test_replicas_stay_on_distinct_nodes_and_spread_over_zones_after_joins_and_leaves(
    cluster: list[Member], others: list[Member], leaving: int
) -> None:
    before = claim(cluster, 64, 3)
    staying = cluster[leaving:]
    joined = [*staying, *(m for m in others if m.node not in taken(staying))]
    check_spread(reclaim(before, joined))


@pytest.mark.parametrize("seed", range(30))
def test_each_node_is_within_one_replica_of_its_share_after_joins_and_leaves(seed: int) -> None:
    """Uses fixed seeds, not Hypothesis, because some zone layouts allow no perfect balance."""
    rng = random.Random(seed)
    zones, weights = rng.choice([1, 1, 2, 3, 4]), rng.choice([[1], [1, 1, 1, 2, 0.5, 3.7]])

    def random_member() -> Member:
        zone = f"z{rng.randrange(zones)}"
        return Member(rng.randbytes(8), "", zone, rng.choice(weights))

    before = [random_member() for _ in range(rng.randint(5, 14))]
    after = before[rng.randint(0, 2) :] + [random_member() for _ in range(rng.randint(0, 3))]
    ring = reclaim(claim(before, 64), after)
    check_spread(ring)
    paths = sorted((m.zone, "", int.from_bytes(m.node, "big")) for m in after)
    weight = {int.from_bytes(m.node, "big"): Fraction(m.weight) for m in after}
    due = shares(paths, [weight[node] for _, _, node in paths], 64, 3)
    for (_, _, node), share in zip(paths, due, strict=True):
        assert abs(slots_of(ring)[node.to_bytes(8, "big")] - share) < 1


def test_node_names_are_sorted_by_their_numbers() -> None:
    names = ["n1", "n2", "n9", "n10", "x", "x2", "x1y"]
    members = [Member(b"%08d" % i, name) for i, name in enumerate(names)]
    assert sorted(reversed(members), key=by_name) == members


FIPS = """
import hashlib
def blake2b(data=b"", *, usedforsecurity=True): ...
hashlib.blake2b = blake2b
import dynamo_ray
try:
    dynamo_ray.connect
except ImportError as error:
    print(error)
"""


def test_importing_the_package_fails_clearly_if_fips_mode_forbids_setting_blake2b_digest_size() -> (
    None
):
    """On some systems in FIPS mode, BLAKE2b does not accept a digest size."""
    done = subprocess.run([sys.executable, "-c", FIPS], capture_output=True, text=True, check=True)
    assert "does not allow" in done.stdout and "use another build of Python" in done.stdout
