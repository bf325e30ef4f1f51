"""Tests of which calls to nodes a coordinator may hedge."""

import pytest

from dynamo_ray.core.coordination.hedging import BURST, Hedging
from dynamo_ray.core.lateness import MIN_LATE_S

A, B, C = b"a", b"b", b"c"
LATE_AT = 1.001 + MIN_LATE_S


def with_calls(count: int = 1) -> Hedging:
    """Return a coordinator whose nodes are quick, with calls to A that were sent at 1 s."""
    hedging = Hedging()
    for node in (A, B, C):
        hedging.on_sent(-1, node, 0.0, 0)
        hedging.on_answer(-1, 0.001)
    for call in range(count):
        hedging.on_sent(call, A, 1.0, 0)
        assert hedging.start_timer(call) == MIN_LATE_S
    return hedging


def test_call_is_late_once_and_only_while_it_is_open() -> None:
    hedging = with_calls(3)
    assert hedging.wakes_at() == pytest.approx(1.0 + MIN_LATE_S)
    hedging.on_answer(0, 1.001)
    hedging.on_end(2)
    assert list(hedging.late(1.005)) == []
    assert list(hedging.late(LATE_AT)) == [1]
    assert hedging.wakes_at() is None


def test_call_is_not_late_if_the_other_nodes_have_become_as_slow() -> None:
    hedging = with_calls()
    for node in (B, C):
        hedging.lateness.on_answer(node, 0.05, 1.0)
    assert list(hedging.late(LATE_AT)) == []
    assert list(hedging.late(1.101)) == [0]


def test_coordinator_that_has_stalled_first_gives_the_node_time_to_answer() -> None:
    hedging = with_calls()
    assert list(hedging.late(5.0)) == []
    assert list(hedging.late(hedging.wakes_at())) == [0]


def test_calls_beyond_the_budget_wait_for_it() -> None:
    hedging, hedged = with_calls(BURST + 10), []

    def hedge(now: float) -> None:
        hedging.on_tick(now)
        for call in hedging.late(now):
            hedging.on_hedged(call, now)
            hedged.append(call)

    hedge(LATE_AT)
    assert len(hedged) == BURST and hedging.slow == {A}
    for _ in range(30):
        hedge(hedging.wakes_at() or 1000.0)
    assert sorted(hedged) == list(range(BURST + 10))


def test_node_whose_first_ping_is_congested_is_slow_before_the_next_tick():
    hedging = Hedging()
    for node, ping_s in (b"a", 0.001), (b"b", 0.001), (b"c", 2.0):
        hedging.on_heard(node, ping_s, ping_s, b"first")
    assert hedging.slow == {b"c"}


def with_overdue_node() -> Hedging:
    """Return a coordinator at 1.5 s. Node A has owed its answer to write 0 since 1 s."""
    hedging = with_calls(0)
    for node in (A, B, C):
        hedging.on_heard(node, 0.001, 0.001, b"first")
    hedging.on_write(0, A, 1.0, 0)
    for now in (1.4, 1.5):
        hedging.find_overdue(now)
    assert hedging.overdue == [A]
    return hedging


def test_only_late_writes_to_an_overdue_node_turn_to_another() -> None:
    hedging = with_overdue_node()
    for call, node, sent_at in (1, A, 1.4), (2, A, 1.499), (3, B, 1.4):
        hedging.on_write(call, node, sent_at, 0)
    assert hedging.overdue_calls(1.5) == [0, 1]
