"""Tests of rebalancing plans: minimal moves, and warnings about partitions with few copies."""

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.membership.plan import Plan, PlanError, plan, plan_rebalance
from dynamo_ray.core.membership.ring import Member, Ring, claim
from tests.core.costly import costly

Q, N = 64, 3


def member(i: int, zone: str = "", weight: float = 1) -> Member:
    return Member(bytes([i]) * 8, f"n{i}", zone, weight)


def ring(nodes: int = 5, zones: int = 1) -> Ring:
    members = [member(i + 1, f"z{i % zones}" if zones > 1 else "") for i in range(nodes)]
    return claim(members, Q, N)


def check(made: Plan) -> None:
    """Assert that the plan's moves turn the old ring into the new one and lose no slot."""
    slots = list(made.before.slots)
    for move in made.moves:
        at = move.partition * N + move.copy
        assert slots[at] == move.source != move.target
        slots[at] = move.target
    assert tuple(slots) == made.after.slots
    copies = made.copies()
    assert sum(before for before, _ in copies.values()) == Q * N
    assert sum(after for _, after in copies.values()) == Q * N


@given(st.integers(3, 9), st.integers(1, 3), st.data())
@costly
def test_planned_moves_are_the_difference_between_the_rings(
    nodes: int, zones: int, data: st.DataObject
) -> None:
    before = ring(nodes, zones)
    add = [member(20 + i, "z0" if zones > 1 else "") for i in range(data.draw(st.integers(0, 2)))]
    most = max(0, nodes + len(add) - N)
    names = [m.name for m in before.members]
    remove = data.draw(st.sets(st.sampled_from(names), max_size=min(most, 2)))
    left = [name for name in names if name not in remove]
    old = data.draw(st.none() | st.sampled_from(left)) if left else None
    replaced = {old: member(40)} if old else {}
    made = plan(before, add, remove, replaced)
    check(made)
    gone = {m.node for m in before.members if m.name in remove or m.name == old}
    assert not gone & set(made.after.slots)


def test_added_node_gets_its_share_and_nothing_else_moves() -> None:
    made = plan(ring(5), add=[member(6)])
    assert {move.target for move in made.moves} == {member(6).node}
    assert len(made.moves) in (Q * N // 6, Q * N // 6 + 1)
    sources = Counter(move.source for move in made.moves)
    assert max(sources.values()) - min(sources.values()) <= 1


@given(st.integers(3, 9), st.integers(1, 3))
def test_rebalancing_after_a_join_makes_exactly_the_planned_moves(n: int, zones: int) -> None:
    """The node must join with the id used in the plan, because ids break ties."""
    before, new = ring(n, zones), member(99, "z0" if zones > 1 else "")
    shown = plan(before, add=[new])
    joined = replace(before, members=(*before.members, new))
    assert shown.moves and plan_rebalance(joined).moves == shown.moves


@pytest.mark.parametrize("nodes", [4, 5, 8])
def test_removed_node_gives_away_all_replicas_and_little_else_moves(nodes: int) -> None:
    made = plan(ring(nodes), remove=["n2"])
    due, left = made.copies()[member(2).node]
    given = sum(move.source == member(2).node for move in made.moves)
    assert (given, left) == (due, 0)
    # Extra moves are needed only if the nodes that are short of slots already own the partition.
    assert len(made.moves) <= due * 1.4


def test_replacement_node_is_assigned_exactly_the_replicas_of_the_dead_node() -> None:
    before = ring(5)
    made = plan(before, replaced={"n3": member(9)})
    assert {(move.source, move.target) for move in made.moves} == {(member(3).node, member(9).node)}
    assert made.dead == {member(3).node}
    assert made.copies()[member(9).node] == (0, made.copies()[member(3).node][0])


def test_plan_without_changes_moves_nothing() -> None:
    made = plan(ring())
    assert made.moves == () and made.after == made.before


def test_plan_reports_partitions_with_too_few_live_copies() -> None:
    before = ring(5)
    made = plan(before, replaced={"n3": member(9)})
    all_nodes = {m.node for m in before.members}
    assert made.under_replicated(all_nodes, 2) == ()  # two of three copies are live, which equals W
    under_replicated = made.under_replicated(all_nodes - {member(1).node}, 2)
    both = {member(1).node, member(3).node}
    assert under_replicated and all(both <= set(before.owners(p)) for p in under_replicated)
    assert made.under_replicated(all_nodes, 3) == tuple(
        dict.fromkeys(m.partition for m in made.moves)
    )


@pytest.mark.parametrize(
    "transfer_request, sentence",
    [
        ({"remove": ["n9"]}, "no node 'n9'"),
        ({"replaced": {"n9": member(7)}}, "no node 'n9'"),
        ({"add": [member(1)]}, "'n1' already exists"),
        ({"remove": ["n1"], "replaced": {"n1": member(7)}}, "'n1' is listed 2 times"),
        ({"add": [member(7), member(7)]}, "'n7' is listed 2 times"),
        ({"remove": ["n1", "n2", "n3"]}, "3 copies need 3 nodes"),
    ],
)
def test_impossible_node_change_is_refused_with_a_reason(
    transfer_request: dict[str, object], sentence: str
) -> None:
    with pytest.raises(PlanError, match=sentence):
        plan(ring(), **transfer_request)  # type: ignore[arg-type]
