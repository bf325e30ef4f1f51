"""Tests of which calls to nodes a coordinator may hedge."""

from __future__ import annotations

import pytest

from dynamo_ray.core.coordination.speculation import BURST, Speculation
from dynamo_ray.core.lateness import MIN_LATE_S

A, B, C = b"a", b"b", b"c"
LATE_AT = 1.001 + MIN_LATE_S


def with_calls(count: int = 1) -> Speculation:
    """Return a coordinator whose nodes are quick, with calls to A that were sent at 1 s."""
    speculation = Speculation()
    for node in (A, B, C):
        speculation.on_sent(-1, node, 0.0, 0)
        speculation.on_answer(-1, 0.001)
    for call in range(count):
        speculation.on_sent(call, A, 1.0, 0)
        assert speculation.start_timer(call) == MIN_LATE_S
    return speculation


def test_call_is_late_once_and_only_while_it_is_open() -> None:
    speculation = with_calls(3)
    assert speculation.wakes_at() == pytest.approx(1.0 + MIN_LATE_S)
    speculation.on_answer(0, 1.001)
    speculation.on_end(2)
    assert list(speculation.late(1.005)) == []
    assert list(speculation.late(LATE_AT)) == [1]
    assert speculation.wakes_at() is None


def test_call_is_not_late_if_the_other_nodes_have_become_as_slow() -> None:
    speculation = with_calls()
    for node in (B, C):
        speculation.lateness.on_answer(node, 0.05, 1.0)
    assert list(speculation.late(LATE_AT)) == []
    assert list(speculation.late(1.101)) == [0]


def test_coordinator_that_has_stalled_first_gives_the_node_time_to_answer() -> None:
    speculation = with_calls()
    assert list(speculation.late(5.0)) == []
    assert list(speculation.late(speculation.wakes_at())) == [0]


def test_calls_beyond_the_budget_wait_for_it() -> None:
    speculation, hedged = with_calls(BURST + 10), []

    def hedge(now: float) -> None:
        speculation.on_tick(now)
        for call in speculation.late(now):
            speculation.on_speculated(call, now)
            hedged.append(call)

    hedge(LATE_AT)
    assert len(hedged) == BURST and speculation.slow == {A}
    for _ in range(30):
        hedge(speculation.wakes_at() or 1000.0)
    assert sorted(hedged) == list(range(BURST + 10))


def test_node_whose_first_ping_is_congested_is_slow_before_the_next_tick():
    speculation = Speculation()
    for node, ping_s in (b"a", 0.001), (b"b", 0.001), (b"c", 2.0):
        speculation.on_heard(node, ping_s, ping_s, b"first")
    assert speculation.slow == {b"c"}
