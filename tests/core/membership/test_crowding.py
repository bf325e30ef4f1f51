"""Tests of the search for copies that share a machine or a zone without need."""

import random
from dataclasses import replace

import pytest

from dynamo_ray.core.membership.crowding import crowding
from dynamo_ray.core.membership.plan import plan_rebalance
from dynamo_ray.core.membership.ring import Member, Ring, claim


def members_at(*places: str) -> tuple[Member, ...]:
    """Return a node for each place, such as "a1" for machine 1 in zone a."""
    rows = enumerate(places, 1)
    return tuple(Member(bytes([n] * 8), f"n{n}", place[0], machine=place) for n, place in rows)


def ring_of(members: tuple[Member, ...], *rows: tuple[int, ...]) -> Ring:
    slots = tuple(members[number - 1].node for row in rows for number in row)
    return Ring(len(rows), len(rows[0]), members, slots)


def test_replicas_sharing_a_machine_are_reported_separately_from_those_sharing_a_zone() -> None:
    members = members_at("a1", "a1", "a2", "b1", "c1")
    assert crowding(ring_of(members, (1, 4, 5), (1, 2, 4), (1, 3, 4))) == ((1,), (2,))


def test_replicas_sharing_a_machine_are_not_reported_if_no_other_machine_is_usable() -> None:
    assert crowding(ring_of(members_at("a1", "a1", "b1"), (1, 2, 3))) == ((), ())
    *members, drained = members_at("a1", "a1", "b1", "c1")
    assert crowding(ring_of((*members, drained), (1, 2, 3))) == ((0,), ())
    assert crowding(ring_of((*members, replace(drained, weight=0)), (1, 2, 3))) == ((), ())


@pytest.mark.parametrize("seed", range(40))
def test_new_and_rebalanced_rings_spread_replicas_as_widely_as_possible(seed: int) -> None:
    rng = random.Random(seed)
    places = [
        rng.choice("abc"[: 1 + seed % 3]) + rng.choice("12") for _ in range(rng.randint(4, 8))
    ]
    members = tuple(replace(one, weight=rng.choice([1, 1, 5])) for one in members_at(*places))
    copies = rng.randint(2, 4)
    assert crowding(claim(members, 8, copies)) == ((), ())
    rows = [tuple(rng.sample(range(1, len(members) + 1), copies)) for _ in range(8)]
    assert crowding(plan_rebalance(ring_of(members, *rows)).after) == ((), ())
