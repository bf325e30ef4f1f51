"""Tests of how long a client waits for its coordinators, and which ones it avoids."""

from dynamo_ray.core.client.coordinators import BURST, MIN_ANSWERS, Coordinators
from dynamo_ray.core.lateness import MAX_SLOW_S, MIN_LATE_S
from tests.core.client.calls import Named


def client_at(*distances_s, answer_s=0.001):
    """Return the record of coordinators at these distances, followed by each of them."""
    record, all_ = Coordinators(), [Named(at) for at in range(len(distances_s))]
    record.use(all_)
    for one, distance_s in zip(all_, distances_s, strict=True):
        record.lateness.on_round_trip(one, distance_s)
        if answer_s:
            record.on_answers(one, MIN_ANSWERS, distance_s + answer_s, distance_s + answer_s, 0.0)
    return record, *all_


def firsts(record, now):
    return {record.ordered(now)[0] for _ in range(6)}


def test_connected_coordinators_take_turns_alike_on_both_paths():
    record, a, b, c = client_at(0, 0, 0)
    c.connected = False
    assert [(record.first(0), record.ordered(0)[0]) for _ in range(4)] == [(b, b), (a, a)] * 2


def test_less_loaded_coordinator_comes_first_unless_it_is_silent():
    record, a, b = client_at(0, 0)
    record.load[b] = 100
    assert firsts(record, 0) == {a}
    record.on_silent(a, 1)
    record.on_heard(a, 0.9)
    assert firsts(record, 86_400) == {b}
    record.on_silent(b, 86_400)
    assert record.first(86_400) is None, "the slow path chooses among unhealthy ones"
    record.on_heard(a, 86_401)
    assert firsts(record, 86_401) == {a}


def test_coordinator_that_has_refused_comes_last_for_a_moment_although_it_answers_pings():
    record, a, b = client_at(0, 0)
    record.on_failed(a, 1)
    record.on_heard(a, 1.01)
    assert firsts(record, 1.1) == {b} and firsts(record, 1.3) == {a, b}


def test_distant_nodes_delay_the_ping_but_not_the_hedge_after_it():
    record, a, _ = client_at(0, 0, answer_s=0.04)
    assert record.ping_after_s(a) > 0.05 and record.hedge_after_s(a) <= MIN_LATE_S


def test_request_is_hedged_only_if_another_coordinator_is_healthy():
    record, a, b = client_at(0, 0)
    record.on_failed(b, 0)
    assert not record.try_hedge(a, 1, 0.1) and firsts(record, 1) == {a, b}
    assert record.try_hedge(a, 1, 1) and firsts(record, 9) == {b}
    record.on_heard(a, 9)
    assert firsts(record, 9 + MAX_SLOW_S) == {a, b}


def test_late_coordinator_is_not_avoided_if_all_others_are_far_away():
    record, near, _ = client_at(0, 0.04)
    assert record.try_hedge(near, 1, 1) and near in firsts(record, 1)


def test_number_of_hedges_is_limited():
    for keys, hedges in (1, BURST), (BURST // 2, 2):
        record, a, _ = client_at(0, 0)
        assert sum(record.try_hedge(a, keys, 1) for _ in range(1000)) == hedges


def test_ping_is_compared_only_with_two_that_could_be_answered_in_time():
    record, a, far, *near = client_at(0, 0.04, 0.001, 0, 0)
    assert len(compared := record.to_compare(a, 0)) == 2 and {*compared} < {*near}
    record.use([a, far])
    assert record.to_compare(a, 0) == []


def test_load_delays_the_hedge_before_any_ping_has_been_late():
    record, a, b = client_at(0, 0)
    for one in a, b:
        record.on_answers(one, 1, 0.04, 0.04, 0.5)
    assert record.hedge_after_s(a) > 0.05


def test_own_load_delays_the_hedge_before_any_answer_has_been_late():
    record, a, b = client_at(0, 0)
    for keys in 8, 16:
        record.load[b] = keys
        assert (record.hedge_after_s(a) > MIN_LATE_S) == (keys == 16)


def test_first_slow_answers_are_not_taken_for_distant_nodes():
    record, a, b = client_at(0, 0, answer_s=None)
    record.on_answers(b, MIN_ANSWERS, 0.04, 0.04, 0)
    record.on_answers(a, 1, 0.04, 0.04, 0)
    assert record.hedge_after_s(a) > 0.05


def test_wait_for_a_ping_is_short_only_until_any_coordinator_has_answered():
    record, a, b = client_at(0.0003, 0.0003, answer_s=None)
    assert record.hedge_after_s(b) < MIN_LATE_S
    record.on_answers(a, 50, 0.001, 0.2, 0)
    record.use([b])
    assert record.hedge_after_s(b) > 0.2
