"""Tests of speculative mints: when a node counts as slow, and how often another is tried."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.coordination.speculation import (
    BUDGET_RATIO,
    BURST,
    DEFAULT_P99_S,
    FAULT_S,
    MIN_REPLY_S,
    MIN_SAMPLES,
    MIN_WAIT_S,
    Speculation,
)
from dynamo_ray.core.messages.messages import Code, Refused

A, B = b"a", b"b"
LATE_S = 2 * DEFAULT_P99_S + MIN_REPLY_S + 0.001  # for a node without latency samples


def used_to(seconds: float, node: bytes = A) -> Speculation:
    speculation = Speculation()
    for call in range(MIN_SAMPLES):
        speculation.on_mint(call, node, 0.0)
        speculation.on_answer(call, seconds)
    return speculation


def never_heard(node: bytes) -> float:
    return 1e9


def test_write_to_a_fast_node_is_hedged_after_the_minimum_delay() -> None:
    speculation = used_to(0.001)
    assert speculation.on_mint(900, A, 1.0) == MIN_WAIT_S
    assert speculation.wakes_at() == pytest.approx(1.0 + MIN_WAIT_S + MIN_REPLY_S)
    assert speculation.late(1.0 + MIN_WAIT_S, never_heard) == []
    assert speculation.late(1.001 + MIN_WAIT_S + MIN_REPLY_S, never_heard) == [900]
    assert speculation.slow == {A}
    assert speculation.wakes_at() is None


def test_write_to_a_slow_node_is_hedged_only_after_its_usual_latency() -> None:
    speculation = used_to(0.2)
    usual_s = speculation.p99_s(A)
    assert 0.2 <= usual_s <= 0.25
    assert speculation.on_mint(900, A, 1.0) == 2 * usual_s
    assert speculation.wakes_at() == pytest.approx(1.0 + 3 * usual_s)
    assert speculation.p99_s(B) == DEFAULT_P99_S


def test_answered_or_cancelled_write_is_not_hedged() -> None:
    speculation = Speculation()
    speculation.on_mint(1, A, 0.0)
    speculation.on_mint(2, A, 0.0)
    speculation.on_answer(1, 0.01)
    speculation.on_end(2)
    assert speculation.wakes_at() is None
    assert speculation.late(0.2, never_heard) == [] and speculation.slow == frozenset()


def test_reply_delayed_by_a_fault_does_not_change_the_latency_estimate() -> None:
    assert used_to(FAULT_S * 1.1).p99_s(A) == DEFAULT_P99_S


def test_node_stays_flagged_as_slow_until_it_acknowledges_a_write() -> None:
    speculation = Speculation()
    speculation.on_mint(1, A, 0.0)
    speculation.late(LATE_S, never_heard)
    speculation.on_persisted(B)
    assert speculation.slow == {A}
    speculation.on_persisted(A)
    assert speculation.slow == frozenset()


def test_out_of_space_reply_proves_a_node_responsive_and_clears_its_slow_status() -> None:
    for code in (Code.READ_ONLY, Code.NO_MEMORY, Code.EXPIRED):
        speculation = Speculation()
        speculation.on_mint(1, A, 0.0)
        speculation.late(LATE_S, never_heard)
        speculation.on_reply(1, A, Refused(code), LATE_S)
        assert bool(speculation.slow) == (code == Code.EXPIRED)


def test_slow_node_is_taken_off_the_slow_list_once_it_is_suspected_to_be_down() -> None:
    speculation = Speculation()
    speculation.on_mint(1, A, 0.0)
    speculation.late(LATE_S, never_heard)
    speculation.forget_slow(frozenset({A}))
    assert speculation.slow == frozenset()


def test_node_is_not_flagged_as_slow_just_because_the_coordinators_timer_fired_late() -> None:
    speculation = Speculation()
    speculation.on_mint(1, A, 0.0)
    assert speculation.late(5.0, never_heard) == [] and speculation.slow == frozenset()
    assert speculation.wakes_at() == pytest.approx(5.0 + MIN_WAIT_S)
    assert speculation.late(5.001 + MIN_WAIT_S, never_heard) == [1], (
        "the node is late after a grace period"
    )


@given(st.lists(st.booleans(), max_size=400))
def test_hedged_writes_stay_within_their_budget(wanted: list[bool]) -> None:
    speculation, spent = Speculation(), 0
    for call, wants in enumerate(wanted):
        speculation.on_mint(call, A, 0.0)
        if wants and speculation.has_budget:
            speculation.on_speculated()
            spent += 1
        assert spent <= BURST + BUDGET_RATIO * (call + 1)
    assert speculation.has_budget or spent >= BURST


def test_hedging_delay_takes_the_ping_time_of_the_node_into_account() -> None:
    speculation = Speculation()
    speculation.is_quick = True
    speculation.on_round_trip(b"node", 0.001)
    assert speculation.patience_s(b"node") == (0.03, 0.05)
    speculation.on_latencies(b"node", 100, [0.001] * 100)
    speculation.on_round_trip(b"node", 0.06)
    assert speculation.patience_s(b"node") == (0.12, 0.18)


def test_node_stops_counting_as_slow_after_a_while_without_writes() -> None:
    speculation = Speculation()
    speculation.on_mint(1, b"node", 0.0)
    assert speculation.late(speculation.wakes_at(), lambda node: 1.0) == [1]
    speculation.on_tick(5.0)
    assert speculation.slow == {b"node"}
    speculation.on_tick(11.0)
    assert not speculation.slow
