"""Tests of the arithmetic that assigns slots to nodes: shares, dealing and ring layout."""

from collections import Counter
from cProfile import Profile
from fractions import Fraction
from hashlib import sha256, shake_128
from itertools import combinations_with_replacement, groupby, product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.membership.claim import Path, distribute, initial_layout, shares
from tests.core.costly import costly

ONE = Fraction(1)


def nodes_in(*zones: str) -> list[Path]:
    """Return one (zone, machine, id) path per argument, such as "a" or "a1" for zone a."""
    return sorted((zone[0], zone[1:], i) for i, zone in enumerate(zones))


def test_equal_nodes_have_equal_shares() -> None:
    assert shares(nodes_in(*"aaaaa"), [ONE] * 5, 256, 3) == [Fraction(768, 5)] * 5


def test_replica_count_of_a_node_is_proportional_to_its_weight_up_to_one_per_partition() -> None:
    assert shares(nodes_in(*"aaa"), [ONE, ONE, 2 * ONE], 100, 1) == [25, 25, 50]
    assert shares(nodes_in(*"aaaa"), [ONE, ONE, ONE, 9 * ONE], 100, 2) == [
        *[Fraction(100, 3)] * 3,
        100,
    ]


def test_zone_has_at_most_one_copy_if_there_are_enough_zones() -> None:
    assert shares(nodes_in(*"abcccc"), [ONE] * 6, 100, 3) == [100, 100, 25, 25, 25, 25]


def test_each_zone_has_a_copy_if_zones_are_few() -> None:
    assert shares(nodes_in(*"abbbbb"), [ONE] * 6, 100, 3) == [100, *[40] * 5]


def test_copies_are_on_distinct_machines_if_zones_are_few() -> None:
    paths = nodes_in("a1", "a1", "a1", "b1", "b2", "b3")
    assert shares(paths, [ONE] * 6, 300, 3) == [*[100] * 3, *[200] * 3]


def test_nine_nodes_in_three_zones_form_three_disjoint_replica_sets() -> None:
    rows = initial_layout(nodes_in(*"aaabbbccc"), [ONE] * 9, 9, 3)
    assert [set(row) for row in rows] == 3 * [{0, 3, 6}, {1, 4, 7}, {2, 5, 8}]
    assert [row[0] for row in rows] == list(range(9))


def test_node_heads_the_preference_lists_of_one_contiguous_block_of_partitions() -> None:
    rows = initial_layout(nodes_in(*"aaaaa"), [ONE] * 5, 25, 3)
    assert list(dict.fromkeys(rows)) == [(0, 1, 3), (1, 2, 4), (2, 3, 0), (3, 4, 1), (4, 0, 2)]
    assert [row[0] for row in rows] == [node for node in range(5) for _ in range(5)]


@st.composite
def members(draw: st.DrawFn) -> tuple[list[Path], list[Fraction], int, int]:
    """Generate the arguments of a layout: node paths, weights, Q and N."""
    zones = draw(st.integers(1, 5))
    place = st.tuples(st.integers(0, zones - 1), st.integers(0, 2))
    places = draw(st.lists(place, min_size=1, max_size=12))
    paths = sorted((f"z{zone}", f"m{machine}", i) for i, (zone, machine) in enumerate(places))
    weight = st.one_of(st.just(ONE), st.fractions(Fraction(1, 9), 9, max_denominator=9))
    weights = [draw(weight) for _ in paths]
    q = draw(st.one_of(st.integers(1, 40), st.sampled_from([64, 256])))
    return paths, weights, q, draw(st.integers(1, min(5, len(paths))))


def grouped(paths: list[Path], level: int, among: list[int] | None = None) -> list[list[int]]:
    """Group member indexes by the first `level` parts of their paths (zone, machine, node)."""
    these = range(len(paths)) if among is None else among
    return [list(group) for _, group in groupby(these, key=lambda m: paths[m][:level])]


@pytest.mark.extended
@given(members())
@costly
def test_replica_counts_are_proportional_to_weight_unless_placement_rules_prevent_it(
    drawn: tuple[list[Path], list[Fraction], int, int],
) -> None:
    """Shares are proportional to weight, unless a limit on copies forces a difference.

    If one group has a smaller share per weight than another, one of the two is at a limit. Either
    the first already has a copy of every partition in each of its zones (machines, nodes), or the
    second needs its share so that copies do not pile up elsewhere.
    """
    paths, weights, q, n = drawn
    found = shares(paths, weights, q, n)
    assert sum(found) == n * q
    for level, family in [(1 + i, f) for i in range(3) for f in grouped(paths, i)]:
        groups = grouped(paths, level, family)
        parts = [sum(found[m] for m in group) for group in groups]
        heavy = [sum(weights[m] for m in group) for group in groups]
        stops = [
            {0} | {q * len({paths[m][:depth] for m in group}) for depth in range(level, 4)}
            for group in groups
        ]
        for (less, weight, stop), (more, other, other_stop) in product(
            zip(parts, heavy, stops, strict=True), repeat=2
        ):
            assert less / weight >= more / other or less in stop or more in other_stop


@given(members())
@costly
def test_layout_is_balanced_and_spread_over_zones_and_machines(
    drawn: tuple[list[Path], list[Fraction], int, int],
) -> None:
    paths, weights, q, n = drawn
    rows = initial_layout(paths, weights, q, n)
    due = shares(paths, weights, q, n)
    held = Counter(member for row in rows for member in row)
    assert len(rows) == q
    assert all(abs(held[member] - share) < 1 for member, share in enumerate(due))
    most = [min(n, len({path[:depth] for path in paths})) for depth in (1, 2, 3)]
    for row in rows:
        assert [len({paths[m][:depth] for m in row}) for depth in (1, 2, 3)] == most


@pytest.mark.extended
@given(members())
@costly
def test_initial_layout_has_no_more_distinct_replica_sets_than_nodes(
    drawn: tuple[list[Path], list[Fraction], int, int],
) -> None:
    paths, weights, q, n = drawn
    rows = initial_layout(paths, weights, q, n)
    assert len({frozenset(row) for row in rows}) <= len(paths)
    # Routes with the same owners differ in their first owner, and each route is contiguous.
    assert len(set(rows)) == len({(row[0], frozenset(row)) for row in rows})
    assert len(list(groupby(rows))) == len(set(rows))


arcs = st.lists(
    st.tuples(st.integers(1, 3), st.sets(st.integers(0, 3), min_size=1, max_size=3).map(tuple)),
    min_size=1,
    max_size=4,
)


@pytest.mark.extended
@given(arcs, st.lists(st.integers(-4, 8).map(lambda n: Fraction(n, 2)), min_size=4, max_size=4))
def test_replica_distribution_is_as_even_as_brute_force_finds(
    given_arcs: list[tuple[int, tuple[int, ...]]], due: list[Fraction]
) -> None:
    """Compare the result with a brute-force search over all assignments."""

    def cost(deals: tuple[tuple[int, ...], ...]) -> Fraction:
        got = Counter(member for takers in deals for member in takers)
        return sum(((got[m] - share) ** 2 for m, share in enumerate(due)), Fraction(0))

    ways = [combinations_with_replacement(candidates, units) for units, candidates in given_arcs]
    best = min(cost(deals) for deals in product(*ways))
    dealt = distribute(given_arcs, due)
    for (units, candidates), takers in zip(given_arcs, dealt, strict=True):
        assert sum(takers.values()) == units
        assert set(takers) <= set(candidates)
        assert all(n > 0 for n in takers.values())
    assert cost(tuple(tuple(Counter(takers).elements()) for takers in dealt)) == best


def digest_of(layouts: object) -> str:
    return sha256(repr(layouts).encode()).hexdigest()[:16]


def varied_cluster(seed: int) -> tuple[list[Path], list[Fraction], int, int]:
    count, zones, machines, kinds, q, n, *draws = shake_128(b"%d" % seed).digest(200)
    nodes = range(5 + count % 40)
    paths = sorted(
        (f"z{draws[i] % (1 + zones % 5)}", f"m{draws[50 + i] % (1, 3, 99)[machines % 3]}", i)
        for i in nodes
    )
    weights = [Fraction((1, 1, 2, 0.1, 3.7)[draws[100 + i] % (1 + kinds % 5)]) for i in nodes]
    return paths, weights, (7, 64, 100, 256, 1024)[q % 5], 1 + n % 5


def large_cluster(zones: str) -> tuple[list[Path], list[Fraction], int, int]:
    return nodes_in(*(f"{zones[i % len(zones)]}{i}" for i in range(256))), [ONE] * 256, 2048, 3


@pytest.mark.extended
def test_initial_partition_assignment_is_the_same_as_in_earlier_releases() -> None:
    """Never update the digests: with another layout, existing clusters would lose their keys."""
    layouts = [initial_layout(*varied_cluster(seed)) for seed in range(200)]
    assert digest_of(layouts) == "29e6ba4ec458c091"


@pytest.mark.parametrize(
    ("zones", "digest"),
    [("a", "567c97c4708bb63f"), ("abc", "d909db5a7c4a0236"), ("aaabbc", "9b137321f205b485")],
)
def test_initial_ring_of_a_large_cluster_matches_earlier_releases_and_is_cheap_to_compute(
    zones: str, digest: str
) -> None:
    with Profile() as profile:
        rows = initial_layout(*large_cluster(zones))
    assert digest_of(rows) == digest
    assert sum(one.callcount for one in profile.getstats()) < 1000 * 256
