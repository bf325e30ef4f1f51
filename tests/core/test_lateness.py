"""Tests of when an answer is late, for how long a member is slow, and of the budget for hedging."""

from random import Random

import pytest

from dynamo_ray.core.lateness import (
    BUDGET_RATIO,
    COMPARED,
    FIRST_LATE_S,
    FIRST_SLOW_S,
    MAX_HEDGES_PER_S,
    MAX_LATE_S,
    MAX_SLOW_S,
    MIN_LATE_S,
    HedgeBudget,
    Lateness,
)


def answer(lateness, took_s, start=0.0, seconds=1.0, gap_s=0.05):
    """Record regular replies from each member in `took_s`, and return the end time."""
    for step in range(round(seconds / gap_s)):
        for member, one_s in took_s.items():
            lateness.on_answer(member, one_s, start + step * gap_s)
    return start + seconds


def used_to(**took_s):
    lateness = Lateness()
    answer(lateness, took_s)
    return lateness


def test_estimate_is_cautious_until_a_member_has_answered():
    assert Lateness().late_s("a") == FIRST_LATE_S
    assert used_to(a=0.001).late_s("b") == MIN_LATE_S


@pytest.mark.parametrize(
    "members, delayed, late_s",
    [(1, 1, MIN_LATE_S), (3, 1, MIN_LATE_S), (3, 2, 0.06), (16, 8, MIN_LATE_S), (16, 9, 0.06)],
)
def test_missing_answers_raise_the_limit_only_if_most_members_owe_one(members, delayed, late_s):
    lateness = Lateness()
    for member in range(members):
        lateness.on_round_trip(member, 0.0)
        lateness.on_answer(member, 0.001, 0.0)
    lateness.on_waits({one: 0.03 if one < delayed else 0.001 for one in range(members)}, 1.0)
    assert lateness.late_s(0) == late_s


@pytest.mark.parametrize("sent_at, slow", [(1.005, set()), (1.02, {"a"}), (9.0, set())])
def test_member_is_slow_only_if_a_request_sent_soon_after_a_delay_is_late_too(sent_at, slow):
    lateness = Lateness()
    lateness.on_delay("a", 1.0, 1.01)
    lateness.on_delay("a", sent_at, sent_at + 0.01)
    assert lateness.slow == slow


@pytest.mark.parametrize("others", [{"b": 0.001}, {"b": 0.001, "c": 0.002}])
def test_slow_member_does_not_raise_its_own_limit(others):
    assert used_to(a=0.75, **others).late_s("a") == MIN_LATE_S


def test_limit_rises_at_once_if_all_members_are_slow_and_falls_when_they_recover():
    lateness = used_to(a=0.001, b=0.001, c=0.001)
    for member in "ab":
        lateness.on_answer(member, 0.2, 1.0)
    assert lateness.late_s("c") == 0.4
    answer(lateness, dict.fromkeys("abc", 0.001), 1.0, 10)
    assert lateness.late_s("c") == MIN_LATE_S


def test_answers_of_a_member_that_is_known_to_be_slow_do_not_count():
    """Or a second stall, soon after the first, would look as if everyone had become slow."""
    lateness = used_to(a=0.001, b=0.001)
    lateness.on_late("a", 1.0)
    lateness.on_answer("a", 3.0, 1.1)
    lateness.on_tick(1.5)
    lateness.on_answer("a", 0.001, 1.5)
    lateness.on_answer("b", 0.04, 1.5)
    assert lateness.late_s("b") == MIN_LATE_S


def test_limit_rises_even_if_all_members_were_late_first():
    lateness = used_to(a=0.001, b=0.001, c=0.001)
    for member in "abc":
        lateness.on_late(member, 1.0)
    answer(lateness, dict.fromkeys("abc", 0.2), 1.0, 0.05)
    assert lateness.late_s("a") == 0.4


def test_limit_is_bounded():
    assert used_to(a=60.0, b=60.0).late_s("a") == MAX_LATE_S


def test_usual_latency_is_not_forgotten_between_rare_requests():
    lateness = used_to(a=0.03, b=0.03)
    for hour in range(1, 200):
        assert lateness.late_s("a") > 0.05
        lateness.on_answer("ab"[hour % 2], 0.03, 3600.0 * hour)


def test_members_that_no_longer_get_requests_do_not_count():
    lateness = used_to(a=0.3, b=0.3, c=0.3, d=0.3)
    answer(lateness, {"e": 0.001}, 1.0, 10)
    assert lateness.late_s("e") == MIN_LATE_S


def test_one_slow_answer_does_not_count_even_if_requests_are_rare():
    lateness = used_to(a=0.001, b=0.001, c=0.001)
    lateness.on_answer("a", 0.45, 60.0)
    assert lateness.late_s("a") == MIN_LATE_S


def test_quick_answers_of_long_ago_do_not_keep_the_limit_low():
    lateness = used_to(a=0.001, b=0.001)
    answer(lateness, {"a": 0.04}, 1.0, 10)
    assert lateness.late_s("a") == 0.08


def test_overload_of_long_ago_is_forgotten_within_a_second_of_new_requests():
    lateness = used_to(a=0.3, b=0.3)
    answer(lateness, {"a": 0.001, "b": 0.001}, 60.0, 0.9)
    assert lateness.late_s("a") == MIN_LATE_S


def test_distant_member_and_large_request_get_more_time():
    lateness = Lateness()
    for took_s in (0.09, 0.04, 0.3):
        lateness.on_round_trip("far", took_s)
    answer(lateness, {"far": 0.041, "near": 0.001})
    assert lateness.late_s("near") == MIN_LATE_S
    assert lateness.late_s("far") == pytest.approx(0.04 + MIN_LATE_S)
    assert lateness.late_s("near", 1_000_000) > 0.1
    lateness.forget(["far"])
    assert lateness.late_s("far") == MIN_LATE_S


@pytest.mark.parametrize("incarnation, distance_s", [(b"old", 0.001), (b"new", 0.2)])
def test_member_that_returns_is_farther_away_only_after_a_restart(incarnation, distance_s):
    lateness = Lateness()
    lateness.on_round_trip("a", 0.001, b"old")
    lateness.on_disconnected("a")
    assert lateness.on_round_trip("a", 0.2, incarnation) == (incarnation == b"new")
    assert lateness.distance_s("a") == distance_s


@pytest.mark.parametrize(
    "pings_s, congested",
    [
        ((0.001, 0.001, 0.25), []),
        ((0.001, 0.001, 0.4), [2]),
        ((0.001, 0.4), [1]),
        ((0.3, 0.5, 0.9), []),
        ((2.0,), []),
    ],
)
def test_member_is_congested_if_its_ping_is_much_slower_than_the_others(pings_s, congested):
    lateness = Lateness()
    for member, ping_s in enumerate(pings_s):
        lateness.on_round_trip(member, 0.001)
        lateness.on_round_trip(member, ping_s)
        lateness.on_round_trip(member, ping_s + 0.001)
    assert lateness.congested() == congested
    lateness.on_disconnected(len(pings_s) - 1)
    assert lateness.congested() == []


@pytest.mark.parametrize(
    "own_s, others_s",
    [((0.001, 0.9, 0.9), (0.001,)), ((0.8, 0.9), (0.7, 0.001, 0.002))],
    ids=["one ping, reported twice", "all links erratic"],
)
def test_erratic_pings_are_no_congestion(own_s, others_s):
    lateness = Lateness()
    for member, pings_s in enumerate((own_s, others_s, others_s)):
        for ping_s in pings_s:
            lateness.on_round_trip(member, ping_s)
    assert lateness.congested() == []


def test_memory_is_bounded_while_members_come_and_go():
    lateness = Lateness()
    for member in range(1000):
        lateness.on_round_trip(member, 0.001)
        lateness.on_answer(member, 0.002, member)
        lateness.on_late(member, member)
        lateness.forget([member])
    assert sum(len(one) for one in vars(lateness).values() if hasattr(one, "__len__")) <= COMPARED


def is_slow_at(lateness, now):
    lateness.on_tick(now)
    return "a" in lateness.slow


@pytest.mark.parametrize("silent_s, after_s", [(0, FIRST_SLOW_S), (1, 1), (99, MAX_SLOW_S)])
def test_late_member_is_slow_until_it_is_heard_from_and_has_had_time_to_catch_up(silent_s, after_s):
    lateness = used_to(a=0.001, b=0.001)
    lateness.on_late("a", 1.0)
    lateness.on_heard("a", 0.99)
    assert is_slow_at(lateness, 100.0) and lateness.slow_s(100.0) == {"a": 99.0}
    lateness.on_heard("a", back := 1.0 + silent_s)
    assert is_slow_at(lateness, back + after_s - 0.01) and not is_slow_at(lateness, back + after_s)


def test_member_stays_slow_while_its_answers_are_late_however_promptly_it_answers_pings():
    lateness = used_to(a=0.001, b=0.001)
    lateness.on_late("a", 1.0)
    for step in range(100):
        lateness.on_heard("a", now := 1.1 + step / 10)
        lateness.on_answer("a", 0.75, now)
        lateness.on_answer("b", 0.001, now)
        assert is_slow_at(lateness, now)
    lateness.on_answer("a", 0.001, now + 0.2)
    assert not is_slow_at(lateness, now + FIRST_SLOW_S)


def test_member_is_avoided_longer_each_time_it_is_soon_late_again():
    lateness, now, lengths_s = used_to(a=0.001, b=0.001), 1.0, []
    for pause_s in (0, 1, 1, 1, 1, 60):
        lateness.on_late("a", began := now + pause_s)
        lateness.on_heard("a", now := began)
        while is_slow_at(lateness, now):
            now += 1 / 64
        lengths_s.append(now - began)
    assert lengths_s == [FIRST_SLOW_S, 0.5, 1.0, MAX_SLOW_S, MAX_SLOW_S, FIRST_SLOW_S]


@pytest.mark.parametrize(
    ("rate", "hedges_per_s"), [(0, 1), (400, 400 * BUDGET_RATIO), (100_000, MAX_HEDGES_PER_S)]
)
def test_budget_is_a_share_of_the_requests_within_limits(rate, hedges_per_s):
    budget, hedges = HedgeBudget(10), 0
    for tick in range(1001):
        budget.requests += rate // 10
        budget.on_tick(tick / 10)
        while budget.left >= 1:
            budget.spend()
            hedges += 1
    assert hedges == pytest.approx(10 + 100 * hedges_per_s, abs=1)


def test_budget_saves_only_a_burst_and_recovers_from_any_debt():
    budget = HedgeBudget(10)
    budget.on_tick(0.0)
    budget.on_tick(604_800.0)
    assert budget.left == 10
    budget.spend(1_000_000)
    budget.on_tick(604_801.0)
    assert budget.left == 1


@pytest.mark.parametrize("mean_s", [0.001, 0.02])
def test_most_answers_can_be_skipped_without_a_change_of_the_estimate(mean_s):
    random, whole, sparing, skipped = Random(1), Lateness(), Lateness(), 0
    for step in range(5000):
        answered = random.choice("abc"), random.expovariate(1 / mean_s), step / 1000
        whole.on_answer(*answered)
        if sparing.may_learn(*answered):
            sparing.on_answer(*answered)
        else:
            skipped += 1
        assert sparing.usual_s == whole.usual_s
    assert skipped > 4000


@pytest.mark.parametrize(
    "ticks, expected",
    [
        ([{"a": 0.4}, {"a": 0.5}], ["a"]),
        ([{"a": 0.2}, {"a": 0.3}], []),
        ([{"a": 0.02}, {"a": 5.0}], []),  # the judge itself has stalled
        ([{"b": 0.4}, {}, {"a": 0.4}, {"a": 0.5}], []),  # most members take as long
    ],
)
def test_member_is_overdue_if_it_alone_keeps_owing_an_answer(ticks, expected):
    lateness = Lateness()
    for member in "abc":
        lateness.on_round_trip(member, 0.001)
    assert [lateness.overdue(waits_s) for waits_s in ticks][-1] == expected
