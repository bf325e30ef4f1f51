"""Tests of adapting an existing slot layout to changed members with few moves."""

from collections import Counter
from collections.abc import Sequence
from cProfile import Profile
from fractions import Fraction
from itertools import product
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_ray.core.membership.claim import Path, Row, initial_layout
from dynamo_ray.core.membership.rebalance import HOLE, rebalance_slots
from dynamo_ray.core.membership.ring import Member, claim, reclaim

ONE = Fraction(1)


def nodes_in(zones: str) -> list[Path]:
    return [(zone, "", i) for i, zone in enumerate(sorted(zones))]


def held(rows: list[Row]) -> list[int]:
    return [n for _, n in sorted(Counter(member for row in rows for member in row).items())]


def changed(before: list[Row], after: list[Row]) -> int:
    slots = zip(sum(before, ()), sum(after, ()), strict=True)
    return sum(old != new for old, new in slots)


def test_unassigned_replica_goes_to_the_node_with_the_fewest_replicas() -> None:
    rows = [(0, 1), (1, 2), (HOLE, 0), (1, 2)]
    assert rebalance_slots(rows, nodes_in("aaa"), [ONE] * 3)[2] == (2, 0)


def test_unassigned_replica_goes_to_a_zone_without_a_copy() -> None:
    rows = [(0, HOLE), (1, 2), (2, 1), (1, 2)]
    assert rebalance_slots(rows, nodes_in("aab"), [ONE] * 3)[0] == (0, 2)


def test_rebalancing_keeps_the_positions_of_existing_owners_in_the_preference_list() -> None:
    before = [(0, 1, 2), (2, 0, 1), (1, HOLE, 2)]
    after = rebalance_slots(before, nodes_in("aaa"), [ONE] * 3)
    assert after == [(0, 1, 2), (2, 0, 1), (1, 0, 2)]


def test_new_node_gets_first_second_and_third_copies_evenly() -> None:
    before = initial_layout(nodes_in("aaaaa"), [ONE] * 5, 90, 3)
    after = rebalance_slots(before, nodes_in("aaaaaa"), [ONE] * 6)
    got = [Counter(row[copy] for row in after)[5] for copy in range(3)]
    assert sum(got) == 45
    assert max(got) - min(got) <= 2


def test_chain_of_moves_balances_replicas_if_no_single_move_can() -> None:
    """A node doubles its weight, but no node with spare slots owns a partition that it lacks."""
    paths = nodes_in("aaaaa")
    before = initial_layout(paths, [ONE] * 5, 64, 3)
    after = rebalance_slots(before, paths, [ONE, ONE, 2 * ONE, ONE, ONE])
    assert all(2 in row for row in after)
    assert held(after) == [32, 32, 64, 32, 32]


def test_rebalancing_goes_through_a_third_node_if_two_nodes_own_the_same_partitions() -> None:
    """Node 0 has a surplus and node 3 a deficit, so a slot must pass through node 1 or 2."""
    before = [(0, 3), (0, 3), (0, 3), (1, 2), (1, 2), (1, 2)]
    weights = [Fraction(2), Fraction(3), Fraction(3), Fraction(4)]
    after = rebalance_slots(before, nodes_in("aaaa"), weights)
    assert held(after) == [2, 3, 3, 4]
    assert changed(before, after) == 2


@st.composite
def clusters(draw: st.DrawFn) -> tuple[list[Path], list[Fraction]]:
    paths = nodes_in(draw(st.text("abcd", min_size=3, max_size=10)))
    weights = st.lists(st.sampled_from([1, 2, 3]), min_size=len(paths), max_size=len(paths))
    return paths, [Fraction(weight) for weight in draw(weights)]


@given(clusters(), st.integers(1, 40), st.integers(1, 3))
@settings(max_examples=40, deadline=None)
def test_balanced_layout_is_not_changed(
    cluster: tuple[list[Path], list[Fraction]], q: int, n: int
) -> None:
    rows = initial_layout(*cluster, q, n)
    assert rebalance_slots(rows, *cluster) == rows


@given(clusters(), st.lists(st.permutations(range(3)), min_size=1, max_size=30))
@settings(max_examples=40, deadline=None)
def test_rebalancing_is_idempotent(
    cluster: tuple[list[Path], list[Fraction]], rows: list[list[int]]
) -> None:
    once = rebalance_slots([tuple(row) for row in rows], *cluster)
    assert rebalance_slots(once, *cluster) == once


def machines(count: int, zones: str) -> list[Member]:
    """Return nodes on machines of their own, which take turns at the zones in `zones`."""
    return [
        Member(Random(i).randbytes(8), f"n{i}", zones[i % len(zones)], 1, f"m{i}")
        for i in range(count)
    ]


@pytest.mark.parametrize(
    ("zones", "sizes", "most_lists"),
    [
        ("abc", range(4, 25), 30),
        ("abc", range(6, 49, 3), 54),
        ("abc", (6, 12, 24, 48), 96),
        ("a", (6, 12, 24, 48), 120),
    ],
)
def test_growing_ring_keeps_few_distinct_preference_lists_and_spreads_first_owners_evenly(
    zones: str, sizes: Sequence[int], most_lists: int
) -> None:
    ring = claim(machines(3, zones), 1024)
    for size in sizes:
        before, ring = ring, reclaim(ring, machines(size, zones))
        targets = {b for a, b in zip(before.slots, ring.slots, strict=True) if a != b}
        assert targets.isdisjoint(before.slots)
    assert len(set(map(ring.owners, range(1024)))) <= most_lists
    assert max(Counter(ring.slots[::3]).values()) <= 1.1 * 1024 / sizes[-1]


def test_balanced_ring_is_left_unchanged_even_with_many_distinct_preference_lists() -> None:
    rows: list[Row] = list(product(range(3), range(3, 6), range(6, 9)))
    assert rebalance_slots(rows, nodes_in("aaabbbccc"), [ONE] * 9) == rows


@pytest.mark.extended
@pytest.mark.parametrize("zones", ["a", "abc"])
@pytest.mark.parametrize("size", [128, 255, 257])
def test_rebalancing_256_nodes_is_even_and_needs_few_function_calls_per_replica(
    zones: str, size: int
) -> None:
    before = claim(machines(size, zones), 2048)
    with Profile() as profile:
        after = reclaim(before, machines(256, zones))
    assert sum(one.callcount for one in profile.getstats()) < 300 * len(after.slots)
    assert max(Counter(after.slots).values()) <= 1.1 * len(after.slots) / 256


@pytest.mark.parametrize("seed", [846, 1093, 1464])  # in which a node returns to a partition
def test_remaining_owner_of_a_partition_keeps_its_position_in_the_preference_list(
    seed: int,
) -> None:
    """A move to a node that still owns the partition would be cancelled."""
    rng = Random(seed)
    before = [tuple(rng.sample(range(HOLE, 6), 3)) for _ in range(30)]
    weights = [Fraction(rng.randint(1, 4)) for _ in range(6)]
    after = rebalance_slots(before, nodes_in("aabbcd"), weights)
    for old, new in zip(before, after, strict=True):
        assert all(a == b or b not in old for a, b in zip(old, new, strict=True))
