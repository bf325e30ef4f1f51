"""Tests of when a client sends a request to a second coordinator, and which ones it then avoids."""

from __future__ import annotations

from dynamo_ray.core.client.hedging import BURST, MIN_ANSWERS, Hedging
from dynamo_ray.core.lateness import MAX_SLOW_S, MIN_LATE_S
from dynamo_ray.core.messages.messages import ClientGet


def client_at(answer_s=0.001, **distances_s):
    hedging = Hedging()
    for name, distance_s in distances_s.items():
        hedging.on_ping(name, distance_s, 0.0)
        hedging.on_answers(name, MIN_ANSWERS, distance_s + answer_s, distance_s + answer_s, 0.0)
    return hedging


def test_distant_nodes_delay_the_ping_but_not_the_hedge_after_it():
    hedging = client_at(0.04, a=0.0, b=0.0)
    assert hedging.ping_after_s("a") > 0.05 and hedging.hedge_after_s("a") <= MIN_LATE_S


def test_request_is_hedged_only_if_another_coordinator_is_healthy():
    hedging = client_at(a=0.0, b=0.0)
    assert not hedging.try_hedge("a", ["a"], 1.0) and not hedging.slow(1.0)
    assert hedging.try_hedge("a", ["a", "b"], 1.0) and hedging.slow(9.0) == {"a"}
    hedging.on_ping("a", 8.0, 9.0)
    assert not hedging.slow(9.0 + MAX_SLOW_S)


def test_late_coordinator_is_not_avoided_if_all_others_are_far_away():
    hedging = client_at(near=0.0, far=0.04)
    assert hedging.try_hedge("near", ["near", "far"], 1.0) and not hedging.slow(1.0)


def test_request_is_overdue_in_time_for_a_second_coordinator_unless_load_explains_the_wait():
    get = ClientGet([b"k"])
    idle, overloaded = client_at(a=0.0, b=0.0), client_at(0.3, a=0.0, b=0.0)
    assert idle.overdue_s("a", get, timeout_s=1.5) == 0.5
    assert idle.overdue_s("a", get, timeout_s=60) == 1.0
    assert idle.overdue_s("a", get, timeout_s=2, keys=1000) > 2
    assert overloaded.overdue_s("a", get, timeout_s=2) > 2


def test_number_of_hedges_is_limited():
    hedging = client_at(a=0.0, b=0.0)
    assert sum(hedging.try_hedge("a", "ab", 1.0) for _ in range(1000)) == BURST
    hedging = client_at(a=0.0, b=0.0)
    assert sum(hedging.try_hedge("a", "ab", 1.0, keys=BURST // 2) for _ in range(1000)) == 2


def test_ping_is_compared_only_with_one_that_could_be_answered_in_time():
    hedging = client_at(a=0.0, b=0.001, far=0.04)
    assert hedging.to_compare("a", ["a", "far", "b", "c", "d"]) == ["b", "c"]
    assert hedging.to_compare("a", ["a", "far"]) == []


def test_load_delays_the_hedge_before_any_ping_has_been_late():
    hedging = client_at(a=0.0, b=0.0)
    for name in "ab":
        hedging.on_answers(name, 1, 0.04, 0.04, 0.5)
    assert hedging.hedge_after_s("a") > 0.05


def test_own_load_delays_the_hedge_before_any_answer_has_been_late():
    hedging = client_at(a=0.0, b=0.0)
    assert hedging.hedge_after_s("a", keys=8) < MIN_LATE_S < hedging.hedge_after_s("a", keys=16)


def test_first_slow_answers_are_not_taken_for_distant_nodes():
    hedging = client_at(0.04, other=0.0)
    hedging.on_answers("a", 1, 0.04, 0.04, 0.0)
    assert hedging.hedge_after_s("a") > 0.05


def test_wait_for_a_ping_is_short_only_until_any_coordinator_has_answered():
    hedging = Hedging()
    for coordinator in "ab":
        hedging.on_ping(coordinator, 0.0003, 0)
    assert hedging.hedge_after_s("b") < MIN_LATE_S
    hedging.on_answers("a", 50, 0.001, 0.2, 0)
    hedging.forget(["a"])
    assert hedging.hedge_after_s("b") > 0.2
