"""Tests of the coordinator pool: its size, departures, and the order in which clients use it."""

from collections import Counter
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.membership.membership import COORDINATOR_ROLE, MemberRecord, View
from dynamo_ray.core.membership.pool import (
    MAX_POOL,
    PoolError,
    find_leave_record,
    leave_record,
    pool_names,
    pool_size,
    refutation,
    scaling_to,
    serving,
    try_order,
    with_leave_records,
)

NOW_MS = 1_800_000_000_000
CHANCE = b"by luck!"


def record(name: str, at_ms: int = NOW_MS, chance: bytes = CHANCE) -> MemberRecord:
    made: dict[str, Any] = {
        "incarnation": at_ms.to_bytes(6, "big") + chance,
        "revision": 0,
        "member": name.encode() * 4,
        "role": COORDINATOR_ROLE,
        "name": name,
        "host": "10.0.0.1",
        "port": 7400,
    }
    return MemberRecord(**made)


def names(view: View) -> list[str]:
    return [one.name for one in serving(view)]


# ---- pool size


@pytest.mark.parametrize("count", [0, -1, MAX_POOL + 1, True, "2", 2.0])
def test_invalid_pool_size_is_refused(count: Any) -> None:
    with pytest.raises(PoolError, match=f"1 to {MAX_POOL} coordinators"):
        pool_names(count)


@pytest.mark.parametrize(
    "count, present, starts, ends",
    [
        (2, {"c1": "up", "c2": "up"}, (), ()),
        (4, {"c1": "up", "c2": "up"}, ("c3", "c4"), ()),
        (1, {"c1": "up", "c2": "up", "c10": "silent"}, (), ("c2", "c10")),
        (3, {"c2": "up", "c3": "failed"}, ("c1",), ()),
        (2, {"c1": "starting", "c2": "leaving"}, ("c2",), ("c2",)),
        (1, {"c1": "up", "mine": "up"}, (), ("mine",)),
        (1, {}, ("c1",), ()),
    ],
)
def test_plan_to_resize_the_pool_lists_the_coordinators_to_start_and_to_stop(
    count: int, present: dict[str, str], starts: tuple[str, ...], ends: tuple[str, ...]
) -> None:
    made = scaling_to(pool_names(count), present)
    assert (made.starts, made.ends) == (starts, ends)
    assert made.wanted == pool_names(count)


# ---- departures


@given(st.integers(NOW_MS - 9, NOW_MS + 9), st.binary(min_size=8, max_size=8))
def test_departed_coordinator_is_dropped_from_the_membership_despite_clock_skew(
    clock_ms: int, chance: bytes
) -> None:
    own = record("c1", NOW_MS, chance)
    word = leave_record(own, clock_ms)
    for view in (View().with_records([own, word]), View().with_records([word]).with_records([own])):
        assert names(view) == [] and len(view.records) == 1


def test_coordinator_that_restarts_after_leaving_the_cluster_is_a_member_again() -> None:
    word = leave_record(record("c1"), NOW_MS + 5)
    assert names(View().with_records([word, record("c1", NOW_MS + 6)])) == ["c1"]


@given(st.integers(NOW_MS - 9, NOW_MS + 9), st.binary(min_size=8, max_size=8))
def test_restarted_coordinator_rejoins_although_gossip_says_that_it_has_left(
    clock_ms: int, chance: bytes
) -> None:
    own = record("c1", NOW_MS - 3)
    view = View().with_records([own, leave_record(record("c1"), NOW_MS + 5), record("c2")])
    word = find_leave_record("c1", view)
    assert word is not None and find_leave_record("c2", view) is None
    said = view.with_records([refutation(own, word, clock_ms, chance)])
    assert names(said) == ["c1", "c2"] and find_leave_record("c1", said) is None


def test_shrinking_the_pool_marks_the_removed_coordinators_as_departed() -> None:
    view = View().with_records(map(record, ("c1", "c2", "c3")))
    left = with_leave_records(view, ("c1", "c9"), NOW_MS)
    assert names(left) == ["c1"]
    assert with_leave_records(left, ("c1",), NOW_MS + 9) is left, (
        "a departure is recorded only once"
    )
    assert names(left.with_records(view.records.values())) == ["c1"], (
        "an older view does not undo a departure"
    )


# ---- choice of coordinator


@given(st.lists(st.integers(0, 9), max_size=7), st.integers(0, 10_000))
def test_failover_order_contains_each_coordinator_once(outstanding: list[int], turn: int) -> None:
    assert sorted(try_order(outstanding, turn)) == list(range(len(outstanding)))


@pytest.mark.parametrize("count", [2, 3, 5])
def test_client_picks_a_coordinator_by_the_power_of_two_choices(count: int) -> None:
    turns = range(7, 7 + count * (count - 1))
    firsts = Counter(try_order([0] * count, turn)[0] for turn in turns)
    assert firsts == dict.fromkeys(range(count), count - 1), "idle coordinators take turns"
    pairs = Counter(frozenset(try_order([0] * count, turn)[:2]) for turn in turns)
    assert set(pairs.values()) == {2} and len(pairs) == count * (count - 1) // 2
    loads = list(range(count))
    for turn in turns:
        one, other = try_order(loads, turn)[:2]
        assert loads[one] < loads[other]


def test_client_never_tries_the_busiest_coordinator_first() -> None:
    turns = range(100)
    assert all(try_order([0, 0, 9, 0], turn)[0] != 2 for turn in turns)


def test_coordinator_count_is_half_the_node_count_but_at_least_two() -> None:
    assert [pool_size(nodes) for nodes in (1, 3, 5, 16, 32, 1000)] == [2, 2, 2, 8, 16, 500]
