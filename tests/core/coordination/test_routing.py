"""Tests of routes: the order of minters, and the choice of stand-ins."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.coordination.routing import Route, StandIns, minters
from dynamo_ray.core.coordination.routing import routes as routes_of
from dynamo_ray.core.membership.ring import Member, claim

A, B, C, D, E, F = (bytes([i]) * 8 for i in b"ABCDEF")
ROUTE = Route(owners=(A, B, C), candidates=(D, E, F))


def suspecting(*nodes: bytes) -> Route:
    return Route(ROUTE.owners, ROUTE.candidates, frozenset(nodes))


def pair_stand_ins(route: Route, missing: tuple[bytes, ...] | None = None) -> tuple[Any, ...]:
    """Return (owner, stand-in) pairs for the `missing` owners, by default the suspected ones."""
    stand_ins, gone = StandIns(route), route.suspected if missing is None else missing
    pairs = [(owner, stand_ins.next_for(owner)) for owner in route.owners if owner in gone]
    return tuple(pair for pair in pairs if pair[1] is not None)


def test_preference_list_is_split_into_owners_and_fallback_replicas() -> None:
    ring = claim([Member(node, "") for node in (A, B, C, D, E)])
    for partition in range(ring.partitions):
        found = routes_of(ring, frozenset([A]))[ring.route_key(partition)]
        assert found.owners == ring.owners(partition)
        assert found.owners + tuple(found.candidates) == ring.preference(partition)
        assert found.suspected == {A}


def test_routing_keeps_suspected_nodes_as_owners_but_omits_them_from_its_healthy_lists() -> None:
    assert suspecting(A, D).owners == (A, B, C)
    assert suspecting(A, D).healthy_owners == (B, C)
    assert tuple(suspecting(A, D).healthy_candidates) == (E, F)


def test_put_tries_owners_first_in_preference_list_order() -> None:
    assert tuple(minters(ROUTE)) == (A, B, C, D, E, F)
    assert tuple(minters(ROUTE, strict=True)) == (A, B, C)


def test_put_tries_healthy_owners_first_and_suspected_owners_last() -> None:
    assert tuple(minters(suspecting(A))) == (B, C, D, E, F, A)
    assert tuple(minters(suspecting(A, E), strict=True)) == (B, C, A)
    assert tuple(minters(suspecting(A, B, C, E))) == (D, F, A, B, C)


def test_put_tries_a_slow_owner_after_the_other_healthy_owners() -> None:
    assert tuple(minters(suspecting(), slow=frozenset({A, D}))) == (B, C, A, D, E, F)
    assert tuple(minters(suspecting(B), slow=frozenset({A, B}))) == (C, A, D, E, F, B)


def test_a_sloppy_quorum_asks_the_first_n_healthy_nodes() -> None:
    """As in Dynamo §4.6, operations use the first N healthy nodes of the preference list."""
    down = suspecting(B, D)
    pairs = pair_stand_ins(down)
    assert pairs == ((B, E),)
    assert tuple(minters(down))[:3] == (A, C, E)
    assert {A, C} | {candidate for _, candidate in pairs} == set(tuple(minters(down))[:3])


def test_each_unreachable_owner_gets_a_distinct_fallback_replica_until_none_is_left() -> None:
    assert pair_stand_ins(ROUTE, (C, A)) == ((A, D), (C, E))
    assert pair_stand_ins(suspecting(A, B, C, D, E)) == ((A, F),)
    assert pair_stand_ins(ROUTE) == ()


def test_failed_fallback_replica_is_followed_by_the_next() -> None:
    stand_ins = StandIns(ROUTE)
    assert [stand_ins.next_for(A) for _ in range(4)] == [D, E, F, None]


def test_fallback_replica_in_use_is_not_chosen_for_another_owner() -> None:
    stand_ins = StandIns(ROUTE)
    stand_ins.use(D)
    assert stand_ins.next_for(A) == E


def placed(*suspected: bytes, **places: str) -> Route:
    by_node = {letter.encode() * 8: (place[0], place[1:]) for letter, place in places.items()}
    return Route(ROUTE.owners, ROUTE.candidates, frozenset(suspected), by_node)


def test_fallback_replica_is_chosen_in_a_zone_without_another_copy() -> None:
    zones = {"A": "x", "B": "y", "C": "z", "D": "y", "E": "x", "F": "z"}
    assert pair_stand_ins(placed(A, **zones)) == ((A, E),)
    assert pair_stand_ins(placed(B, **zones)) == ((B, D),)
    assert pair_stand_ins(placed(A, B, C, **zones)) == ((A, D), (B, E), (C, F))


def test_fallback_replica_may_be_in_the_zone_of_the_unreachable_owner() -> None:
    zones = {"A": "x", "B": "y", "C": "z", "D": "y", "E": "x", "F": "z"}
    assert StandIns(placed(**zones)).next_for(A) == E


def test_fallback_replica_need_not_be_in_the_zone_of_the_failed_owner() -> None:
    zones = {"A": "x", "B": "y", "C": "z", "D": "y", "E": "w", "F": "x"}
    assert pair_stand_ins(placed(A, **zones)) == ((A, E),)


def test_fallback_replica_uses_another_machine_if_every_zone_is_taken() -> None:
    places = {"A": "x1", "B": "y1", "C": "y2", "D": "y1", "E": "y3", "F": "y2"}
    assert pair_stand_ins(placed(A, **places)) == ((A, E),)


def test_first_fallback_replica_is_used_if_all_zones_and_machines_hold_a_copy() -> None:
    places = {"A": "x1", "B": "y1", "C": "z1", "D": "y1", "E": "z1", "F": "y1"}
    assert pair_stand_ins(placed(A, **places)) == ((A, D),)


nodes = st.lists(st.binary(min_size=1, max_size=1), min_size=1, max_size=8, unique=True)


@st.composite
def routes(draw: st.DrawFn) -> Route:
    order = tuple(draw(nodes))
    copies = draw(st.integers(1, len(order)))
    suspected = frozenset(draw(st.sets(st.sampled_from(order))))
    place = st.tuples(st.sampled_from("xyz"), st.sampled_from("12"))
    places = {node: draw(place) for node in order} if draw(st.booleans()) else {}
    return Route(order[:copies], order[copies:], suspected, places)


@pytest.mark.extended
@given(routes(), st.data())
def test_fallback_replicas_are_used_once_and_only_while_healthy(
    found: Route, data: st.DataObject
) -> None:
    stand_ins = StandIns(found)
    owners = data.draw(st.lists(st.sampled_from(found.owners), max_size=10))
    given_out = [stand_ins.next_for(owner) for owner in owners]
    candidates = [candidate for candidate in given_out if candidate is not None]
    assert len(set(candidates)) == len(candidates)
    assert set(candidates) <= set(found.candidates) - found.suspected
    assert len(candidates) == min(len(owners), len(list(found.healthy_candidates)))


@pytest.mark.extended
@given(routes())
def test_fallback_replicas_avoid_zones_that_hold_a_copy_if_they_can(found: Route) -> None:
    if not found.places:
        return
    zone = {node: place[0] for node, place in found.places.items()}
    held = [zone[node] for node in found.healthy_owners]
    free = list(found.healthy_candidates)
    for _, candidate in pair_stand_ins(found):
        if any(zone[node] not in held for node in free):
            assert zone[candidate] not in held
        held.append(zone[candidate])
        free.remove(candidate)


@pytest.mark.extended
@given(routes(), st.booleans())
def test_put_tries_healthy_owners_then_fallback_replicas_then_suspected_owners(
    found: Route, strict: bool
) -> None:
    order = tuple(minters(found, strict))
    allowed = found.owners if strict else found.owners + tuple(found.healthy_candidates)
    assert sorted(order) == sorted(allowed)
    ranks = [(n in found.suspected, n not in found.owners) for n in order]
    assert ranks == sorted(ranks)
