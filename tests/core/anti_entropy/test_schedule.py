"""Tests of scheduling Merkle comparisons: periodically, after an outage, and on demand."""

from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.anti_entropy.schedule import ComparisonTask, RepairSchedule
from dynamo_ray.core.membership.ring import Member, Ring
from dynamo_ray.core.pace import NEVER
from tests.core.histories import node_id

A, B, C = map(node_id, "abc")
MEMBERS = tuple(Member(n, n.decode()[:1]) for n in (A, B, C))
# A is the first owner of partitions 0 and 1.
RING = Ring(4, 3, MEMBERS, (A, B, C, A, B, C, C, B, A, B, A, C))
NOBODY: frozenset[bytes] = frozenset()
REPAIR_S, QUIET_MS, AGAIN_MS = 100.0, 2_000, 800


def rounds(me: bytes = A, now_ms: int = 0) -> RepairSchedule:
    made = RepairSchedule(me, RING, REPAIR_S)
    made.on_tick(now_ms, NOBODY)
    return made


def taken(
    of: RepairSchedule, now_ms: int, away: frozenset[bytes] = NOBODY, done: bool = True
) -> list[ComparisonTask]:
    """Run all comparisons that are due, ending each with the result `done`, and return them."""
    of.on_tick(now_ms, away)
    schedule = []
    while (task := of.next()) is not None:
        schedule.append(task)
        of.on_end(task, now_ms, done)
    return schedule


def pairs(schedule: list[ComparisonTask]) -> set[tuple[int, bytes]]:
    return {(task.partition, task.node) for task in schedule}


LED = {(0, B), (0, C), (1, B), (1, C), (3, C)}


def test_each_pair_of_replicas_compares_merkle_trees_once_per_repair_interval() -> None:
    of = rounds()
    assert taken(of, QUIET_MS - 2) == []
    assert of.oldest_ms == NEVER
    assert pairs(taken(of, QUIET_MS)) == LED
    assert of.oldest_ms == QUIET_MS
    assert taken(of, QUIET_MS + 99_999) == []
    assert pairs(taken(of, QUIET_MS + 100_000)) == LED
    led = [pairs(taken(rounds(me), QUIET_MS)) for me in (A, B, C)]
    whole = [(p, frozenset({me, n})) for me, of in zip((A, B, C), led, strict=True) for p, n in of]
    assert len(whole) == len(set(whole)) == 4 * 3  # each pair of owners is compared once


def test_node_compares_merkle_trees_with_a_peer_soon_after_the_peer_is_reachable_again() -> None:
    of = rounds()
    taken(of, QUIET_MS)
    away = frozenset({B})
    assert taken(of, 5_000, away) == []
    assert taken(of, 6_000, away) == []
    assert (of.behind, of.behind_with) == (4, [B])
    back = taken(of, 6_001)
    assert of.behind == 0
    assert pairs(back) == {(0, B), (1, B), (2, B), (3, B)}
    assert {task.partition for task in back if not task.leads} == {2, 3}
    assert taken(of, 20_000) == []


def test_merkle_comparison_is_repeated_if_the_peer_became_unreachable_while_it_ran() -> None:
    of = rounds()
    of.on_tick(QUIET_MS, NOBODY)
    task = of.next()
    assert task is not None
    of.on_tick(QUIET_MS + 100, frozenset({task.node}))
    of.on_end(task, QUIET_MS, True)
    assert (task.partition, task.node) in pairs(taken(of, 9_000))


def test_failed_comparisons_are_retried_after_growing_pauses_and_stay_behind() -> None:
    of = rounds()
    of.on_interrupted(B, 0)
    tried = [now_ms for now_ms in range(0, 2_000, 10) if taken(of, now_ms, done=False)]
    assert tried == [0, 50, 150, 350, 750, 1550]
    assert (of.behind, of.oldest_ms) == (4, NEVER)
    assert pairs(taken(of, 1550 + AGAIN_MS)) >= LED
    assert (of.behind, of.oldest_ms) == (0, 1550 + AGAIN_MS)


def test_partition_is_behind_until_compared_with_each_owner_since_the_last_miss() -> None:
    of = rounds()
    of.on_missed([2])
    early = of.next()
    assert early is not None and of.behind == 1
    of.on_missed([2])
    of.on_end(early, 0, True)
    for _ in (B, C):
        task = of.next()
        assert of.behind == 1 and task
        of.on_end(task, 0, True)
    assert of.behind == 0 and of.next() is None


def test_each_node_has_its_own_fixed_order_of_partitions() -> None:
    def order(me: bytes) -> tuple[int, ...]:
        of = RepairSchedule(me, Ring(16, 3, MEMBERS, (A, B, C) * 16), REPAIR_S)
        of.on_absent(0)
        return tuple(task.partition for task in taken(of, 0))

    assert len({order(me) for me in (A, A, B, C)}) == 3


def test_merkle_comparisons_alternate_between_the_other_owners() -> None:
    of = rounds()
    of.on_tick(QUIET_MS, NOBODY)
    nodes = []
    for _ in range(4):
        task = of.next()
        assert task is not None
        nodes.append(task.node)
        of.on_end(task, QUIET_MS, True)
    assert nodes in ([B, C, B, C], [C, B, C, B])


def test_requested_repair_starts_at_once_with_reachable_owners() -> None:
    of = rounds()
    taken(of, QUIET_MS)
    of.on_tick(3_000, frozenset({B}))
    assert of.on_demand([0, 1, 2], frozenset({B})) == [B]
    assert of.demanded == 2
    schedule = taken(of, 3_001, frozenset({B}))
    assert pairs(schedule) == {(0, C), (1, C)} and all(task.demanded for task in schedule)
    assert (of.demanded, of.failed) == (0, 0)
    of.on_tick(3_002, NOBODY)
    of.on_demand([0], NOBODY)
    of.on_tick(3_003, frozenset({B, C}))  # both become unreachable before their turn
    assert (of.demanded, of.failed) == (0, 2)


def test_on_demand_repair_runs_without_pauses_until_all_its_merkle_comparisons_have_ended() -> None:
    of = rounds()
    assert not of.is_urgent
    of.on_demand([3], NOBODY)
    assert of.is_urgent, "even before the comparison starts"
    schedule = []
    while (task := of.next()) is not None:
        schedule.append(task)
    assert schedule and of.is_urgent
    for task in schedule:
        of.on_end(task, 0, True)
    assert not of.is_urgent


def test_on_demand_repair_that_fails_is_counted_as_failed_and_not_retried() -> None:
    of = rounds()
    taken(of, QUIET_MS)
    of.on_demand([3], NOBODY)
    assert pairs(taken(of, 3_000, done=False)) == {(3, C)}
    assert (of.demanded, of.failed) == (0, 1)
    assert taken(of, 3_001) == []


def test_requested_repairs_continue_after_the_ring_changes() -> None:
    of = rounds()
    assert of.on_demand([0, 1, 3], NOBODY) == []
    under_way = of.next()
    assert under_way is not None and of.status()["demanded"] == 5
    d = node_id("d")
    members = (*MEMBERS, Member(d, "d"))
    # Partition 0 is unchanged, B's slot in partition 1 has moved, and C now leads partition 3.
    of.on_ring(Ring(4, 3, members, (A, B, C, A, d, C, C, B, A, C, A, B)))
    of.on_end(under_way, 0, False)
    assert of.status()["demanded"] == 3 and of.failed == 0
    of.on_tick(1, NOBODY)
    schedule = []
    while (task := of.next()) is not None and task.demanded:
        schedule.append(task)
        of.on_end(task, 1, True)
    assert pairs(schedule) == {(0, B), (0, C), (1, C)}
    assert of.status()["demanded"] == 0


D, E = map(node_id, "de")
FIVE = tuple(Member(n, n.decode()[:1]) for n in (A, B, C, D, E))
_owners = st.permutations([A, B, C, D, E]).map(lambda nodes: tuple(nodes[:3]))
_rings = st.lists(st.lists(_owners, min_size=4, max_size=4), min_size=2, max_size=6)


@pytest.mark.extended
@given(_rings, st.randoms(use_true_random=False))
def test_ring_change_keeps_what_is_behind_and_adds_each_new_pair_of_owners(
    changes: list[list[tuple[bytes, ...]]], chance: Any
) -> None:
    def shared(ring: Ring) -> set[tuple[int, bytes]]:
        owned = [at for at in range(4) if A in ring.owners(at)]
        return {(at, node) for at in owned for node in ring.owners(at) if node != A}

    rings = [Ring(4, 3, FIVE, sum(rows, ())) for rows in changes for _ in range(2)]
    of, behind = RepairSchedule(A, rings[0], REPAIR_S), set[tuple[int, bytes]]()
    for turn, (before, ring) in enumerate(pairwise(rings)):
        of.on_ring(ring)
        behind = (behind & shared(ring)) | (shared(ring) - shared(before))
        of.on_tick(now_ms := turn * QUIET_MS, NOBODY)
        for task in [task for task in (of.next() for _ in range(6)) if task is not None]:
            assert pairs([task]) <= shared(ring)
            if chance.random() < 0.6:
                of.on_end(task, now_ms, is_done := chance.random() < 0.7)
                behind -= pairs([task] * is_done)
        assert of.behind == len({at for at, _ in behind})
    of.on_ring(ring)
    assert pairs(taken(of, 50_000)) >= behind and of.behind == 0
    assert taken(of, 60_000) == []
    led = {(at, n) for at, n in shared(ring) if ring.owners(at).index(A) < ring.owners(at).index(n)}
    assert pairs(taken(of, 150_000)) == led


def test_partition_that_keeps_failing_does_not_starve_the_others() -> None:
    schedule, compared = rounds(), set[int]()
    for now_ms in range(QUIET_MS, 1_000_000, 2 * AGAIN_MS):  # a retry is due at every turn
        schedule.on_tick(now_ms, frozenset({C}))
        if task := schedule.next():
            schedule.on_end(task, now_ms, False)
            compared.add(task.partition)
    assert compared >= {0, 1}


def test_partition_that_keeps_failing_does_not_starve_the_comparisons_after_an_outage() -> None:
    schedule, compared = rounds(), set[int]()
    schedule.on_tick(1, frozenset({B, C}))
    for now_ms in range(QUIET_MS, 1_000_000, 2 * AGAIN_MS):  # a retry is due at every turn
        schedule.on_tick(now_ms, frozenset({C}))
        if task := schedule.next():
            schedule.on_end(task, now_ms, False)
            compared.add(task.partition)
    assert compared == {0, 1, 2, 3}


def test_failed_comparison_is_retried_although_the_node_never_catches_up_after_an_outage() -> None:
    schedule, compared = rounds(), list[int]()
    schedule.on_tick(1, frozenset({B, C}))
    for turn in range(1, 40):  # a round is overdue at every turn
        now_ms = QUIET_MS + turn * 2 * schedule._repair_ms
        schedule.on_tick(now_ms, frozenset({C}))
        if task := schedule.next():
            schedule.on_end(task, now_ms, bool(compared))
            compared.append(task.partition)
    assert compared.count(compared[0]) > 1


def test_partitions_that_fail_slowly_do_not_postpone_the_others_after_an_outage() -> None:
    ring = Ring(8, 2, MEMBERS[:2], (A, B) * 4 + (B, A) * 4)
    schedule, compared = RepairSchedule(A, ring, 600.0), set[int]()
    schedule.on_tick(0, NOBODY)
    schedule.on_tick(3000, NOBODY)
    while task := schedule.next():
        schedule.on_end(task, 3000, True)
    schedule.on_tick(now_ms := 4000, frozenset({B}))
    while now_ms < 300_000:
        schedule.on_tick(now_ms := now_ms + 100, NOBODY)
        if task := schedule.next():
            began_ms, fails = now_ms, task.partition < 2
            schedule.on_tick(now_ms := now_ms + 30_000 * fails, NOBODY)
            schedule.on_end(task, began_ms, not fails)
            compared.add(task.partition)
    assert compared == set(range(8))


def test_node_whose_rounds_are_always_overdue_compares_all_partitions_after_an_outage() -> None:
    schedule, compared = rounds(), list[int]()
    schedule.on_tick(1, frozenset({B, C}))
    for turn in range(1, 7):
        now_ms = turn * 2 * schedule._repair_ms
        schedule.on_tick(now_ms, frozenset({C}))
        task = schedule.next()
        assert task is not None
        schedule.on_end(task, now_ms, True)
        compared.append(task.partition)
    assert sorted(compared[:4]) == [0, 1, 2, 3] and sorted(compared[4:]) == [0, 1]


@pytest.mark.parametrize(
    ("is_quiet", "idle", "ticks"), [(True, 1, 1), (False, 1, 26), (False, 0.5, 46)]
)
def test_comparisons_after_an_outage_are_spread_only_at_a_node_with_clients(is_quiet, idle, ticks):
    schedule, now_ms = RepairSchedule(A, Ring(40, 3, MEMBERS, (C, B, A) * 40), REPAIR_S), 0
    schedule.on_tick(now_ms, frozenset({B}))
    while schedule.behind and now_ms < 10_000:
        now_ms += 100
        schedule.on_tick(now_ms, NOBODY, is_quiet, idle)
        while (task := schedule.next()) is not None:
            schedule.on_end(task, now_ms, True)
    assert now_ms == 100 * ticks
