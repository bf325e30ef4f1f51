"""Tests that stand-ins are found without a walk over all nodes, and are those of every release."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from dynamo_ray.core.coordination.put import Put
from dynamo_ray.core.coordination.routing import routes, stand_ins_of
from dynamo_ray.core.membership.ring import Member, Ring, claim
from tests.core.coordination.test_put import MINT


def random_ring(rng):
    zones, machines = rng.randint(1, 4), rng.randint(1, 6)
    members = [
        Member(rng.randbytes(8), "n", f"z{rng.randrange(zones)}", 1, f"m{rng.randrange(machines)}")
        for _ in range(rng.randint(3, 16))
    ]
    slots = [one.node for _ in range(4) for one in rng.sample(members, 3)]
    return Ring(4, 3, tuple(members), tuple(slots))


def sorted_candidates(ring, owners):
    """The definition of the order: clockwise, then stably sorted by machine and by zone."""
    members = sorted(ring.members, key=lambda one: (one.node < owners[0], one.node))
    candidates = [one for one in members if one.node not in owners]
    for depth in (2, 1):
        met, earlier = Counter(one.place[:depth] for one in members if one.node in owners), {}
        for one in candidates:
            earlier[one] = met[one.place[:depth]]
            met[one.place[:depth]] += 1
        candidates.sort(key=earlier.get)
    return [one.node for one in candidates]


def test_lazy_search_for_fallback_nodes_matches_a_full_walk_of_the_ring():
    for rng in map(Random, range(400)):
        ring, lost_zone = random_ring(rng), f"z{rng.randrange(6)}"
        down = frozenset(m.node for m in ring.members if m.zone == lost_zone or rng.random() < 0.2)
        for route in routes(ring, down):
            assert list(route.candidates) == sorted_candidates(ring, route.owners)
            assert stand_ins_of(route) == stand_ins_of(replace(route, live_zones=None))


class Counted:
    def __init__(self, nodes):
        self.nodes, self.count = nodes, 0

    def __iter__(self):
        for node in self.nodes:
            self.count += 1
            yield node


@pytest.mark.parametrize(("lost", "most"), [(0, 0), (1, 3), (30, 3)])
def test_put_examines_few_fallback_nodes_even_if_a_zone_is_lost(lost, most):
    rng = Random(1)
    members = [Member(rng.randbytes(8), f"n{i}", f"z{i // 30}", 1, f"m{i}") for i in range(90)]
    for route in routes(claim(members), frozenset(one.node for one in members[:lost])):
        counted = replace(route, candidates=Counted(route.candidates))
        Put(MINT, counted, 2).start()
        assert len(stand_ins_of(counted)) == 3 - len(route.healthy_owners)
        assert counted.candidates.count <= most
