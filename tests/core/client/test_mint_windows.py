"""Tests of the windows of a client's puts without a context (rule no-late-mints)."""

from dataclasses import replace
from itertools import pairwise

import pytest

from dynamo_ray.core.client.call import Answer, State
from dynamo_ray.core.client.timeouts import DefaultTimeout
from dynamo_ray.core.messages.messages import LAPSED, ClientPut, Code, Failure, PutDone, Refused
from tests.core.client.calls import Played, Sent

PUT = ClientPut([b"k"], [b"v"], [None], [b"i" * 16], [0])
MIXED = ClientPut([b"k", b"l"], [b"v"] * 2, [None, b"read"], [b"1", b"2"], [0] * 2)
DONE, BOTH_DONE = PutDone([b"context"]), PutDone([b"K", b"L"])
TOO_LATE = Refused(Code.EXPIRED, LAPSED)
UNKNOWN = PutDone([None], (Failure(0, Code.UNKNOWN, 2, 0),))


def started(message=PUT, names=("c1", "c2"), round_trip_s=0.001, **terms):
    """Return a call of a client whose coordinators have so far answered after `round_trip_s`."""
    call = Played(message, names, **terms)
    for one in call.all:
        call.call.coordinators.on_answers(one, 100, round_trip_s, round_trip_s, 0)
    call.start()
    return call, call.pending[0]


ABANDONED = {
    "lost connection": lambda call: call.on_failure(True),
    "silence": lambda call: call.on_silence("c1"),
    "unknown outcome": lambda call: call.on_reply(UNKNOWN),
    "lapse after a mint": lambda call: call.on_reply(Refused(Code.UNKNOWN, LAPSED)),
}


@pytest.mark.parametrize("how", ABANDONED)
def test_answer_is_held_until_the_window_of_an_abandoned_attempt_is_over(how):
    call, first = started()
    ABANDONED[how](call)
    assert call.now < first.mint_by
    assert call.on_reply(DONE) == [Answer(DONE)]
    assert first.mint_by + 0.001 < call.now < first.mint_by + 0.005


def test_failure_is_held_too_because_its_caller_may_put_again():
    call, first = started()
    call.on_failure(True)
    (answer,) = call.on_reply(PutDone([None], (Failure(0, Code.TOO_MANY_SIBLINGS, 2, 0),)))
    assert answer.reply.failures[0].code == Code.UNKNOWN and call.now > first.mint_by


@pytest.mark.parametrize("refusal", [None, Refused(Code.NOT_READY), TOO_LATE])
def test_attempt_that_was_certainly_not_minted_delays_nothing(refusal):
    call, _ = started()
    (resent,) = call.on_failure(False) if refusal is None else call.on_reply(refusal)
    assert not resent.message.options.again
    assert call.on_reply(DONE) == [Answer(DONE)] and call.now == 0


def test_put_with_a_context_has_no_window_and_is_not_held():
    call, first = started(replace(PUT, contexts=[b"read"]))
    call.on_failure(True)
    assert call.on_reply(DONE) == [Answer(DONE)] and call.now == first.window_s == 0


def test_only_the_rows_without_a_context_are_held():
    call, _ = started(MIXED)
    call.on_failure(True)
    assert call.on_reply(BOTH_DONE) == [Answer(BOTH_DONE)]
    assert call.partial == [Answer(BOTH_DONE, {0})]


def test_success_is_held_while_other_rows_begin_anew():
    call, _ = started(replace(MIXED, contexts=[None, None]))
    call.on_failure(True)
    call.on_reply(replace(BOTH_DONE, unfinished=(1,)))
    assert [one.open_rows for one in call.partial] == [{0, 1}]


def test_reply_to_the_abandoned_attempt_ends_the_hold():
    call, first = started()
    call.waits_out = (State.PAUSED,)
    call.on_silence("c1")
    assert call.on_reply(DONE) == []
    assert call.on_reply(TOO_LATE, first) == [Answer(DONE)] and call.now < first.mint_by


@pytest.mark.parametrize("hedge_reply", [DONE, TOO_LATE])
def test_reply_to_the_hedge_makes_the_flag_needless(hedge_reply):
    call, first = started()
    call.on_silence("c1")
    assert call.on_reply(DONE, first) == []
    assert call.on_reply(hedge_reply) == [Answer(DONE)]


def test_put_is_flagged_once_its_hedge_can_have_been_minted_unseen_even_after_a_lapse():
    call, first = started()
    call.on_silence("c1")
    hedge = call.pending[-1]
    call.on_reply(DONE, first)
    while not (out := call.wake(call.all)):
        pass
    assert call.now >= hedge.mint_by
    assert [(one.coordinator, one.message.options.again) for one in out] == [("c1", True)]
    assert call.on_reply(TOO_LATE) == out
    assert call.on_reply(PutDone([b"marked"])) == [Answer(PutDone([b"marked"]))]


def test_put_is_flagged_before_its_timeout_even_if_the_window_of_its_hedge_lasts_until_then():
    call, first = started(round_trip_s=0.2, timeout_s=2.0)
    (hedge,) = call.on_silence("c1") or call.on_silence("c1") or call.on_silence("c1")
    assert hedge.coordinator == "c2" and call.pending[-1].mint_by >= 2.0
    call.on_reply(DONE, first)
    while not (out := call.wake(call.all)):
        pass
    assert call.now < 2.0
    assert [(one.coordinator, one.message.options.again) for one in out] == [("c1", True)]


def test_flag_goes_to_the_coordinator_that_has_succeeded():
    call, first = started()
    call.on_silence("c1")
    call.on_reply(DONE, first)
    (flag,) = call.on_failure(True)
    assert flag.coordinator == "c1" and flag.message.options.again


def test_lapsed_rows_go_to_the_same_coordinator_with_ever_longer_windows():
    call, first = started(replace(MIXED, contexts=[None, None]))
    windows_s = [first.window_s]
    reply = PutDone([b"K", None], (Failure(1, Code.EXPIRED, 2, 0, LAPSED),))
    for _ in range(3):
        (resent,) = call.on_reply(reply)
        assert (resent.coordinator, resent.message.keys, resent.pause_s) == ("c1", [b"l"], 0)
        windows_s.append(call.pending[-1].window_s)
        reply = TOO_LATE
    assert all(4 * one <= following for one, following in pairwise(windows_s))
    assert call.on_reply(PutDone([b"L"])) == [Answer(BOTH_DONE)]
    assert not call.call.coordinators.avoided


def test_attempt_after_a_lapse_is_hedged_as_quickly_as_a_first_one():
    call, _ = started()
    call.on_reply(TOO_LATE)
    (hedge,) = call.on_silence("c1")
    assert hedge.coordinator == "c2" and call.now < 0.05


def test_small_puts_that_lapse_one_by_one_are_resent_together():
    calls = [started(timeout_s=2.0)[0] for _ in range(3)]
    coordinators = calls[0].call.coordinators
    for call, at, load in zip(calls, [0.2, 0.25, 0.3], [20, 19, 0], strict=True):
        call.call.coordinators, call.now = coordinators, at
        coordinators.load[call.all[0]] = load
        call.on_reply(TOO_LATE)
    (sent_at,) = {round(call.pending[-1].sent_at, 6) for call in calls}
    assert 0.3 < sent_at <= 0.4


@pytest.mark.parametrize(
    "context, size, hedge_s", [(None, 1, 1.0), (b"", 1, 0.4), (None, 10_000, 0.4)]
)
def test_long_window_postpones_the_hedge_only_of_small_values_without_a_context(
    context, size, hedge_s
):
    keys = [b"%d" % number for number in range(100)]
    large = ClientPut(keys, [bytes(size)] * 100, [None, context] * 50, keys, [0] * 100)
    call, first = started(large, timeout_s=2.0)
    (hedge,) = call.on_silence("c1") or call.on_silence("c1") or call.on_silence("c1")
    assert first.window_s >= 2 and call.now == pytest.approx(hedge_s, abs=0.21)
    assert hedge.coordinator == "c2"


def test_other_calls_avoid_a_silent_coordinator_while_a_long_window_postpones_the_hedge():
    keys = [b"%d" % number for number in range(100)]
    call, _ = started(ClientPut(keys, keys, [None] * 100, keys, [0] * 100), timeout_s=2.0)
    coordinators = call.call.coordinators
    assert coordinators.first(call.now) == "c1"
    assert call.on_silence("c1") == []
    assert coordinators.first(call.now) == "c2"
    coordinators.on_heard(call.all[0], call.now)
    assert coordinators.first(call.now) == "c1"


@pytest.mark.parametrize(
    "timeout_s, lefts_s", [(DefaultTimeout(2), [2] * 8 + [1.5, 1, 0.5]), (2.0, [1.5, 1, 0.5])]
)
def test_only_a_default_timeout_makes_up_for_lapses_and_at_most_triples(timeout_s, lefts_s):
    call, _ = started(timeout_s=timeout_s)
    for left_s in lefts_s:
        call.now += 0.5
        call.on_reply(TOO_LATE)
        assert call.pending[-1].timeout_s == pytest.approx(left_s)
        assert call.pending[-1].window_s <= left_s + 0.001


def test_lapse_that_a_blocked_event_loop_reads_late_still_gets_a_new_default_timeout():
    call, _ = started(timeout_s=DefaultTimeout(2))
    call.now = 7.0
    call.on_reply(TOO_LATE)
    assert call.pending[-1].timeout_s == pytest.approx(2)


@pytest.mark.parametrize("hedge_reply", [TOO_LATE, UNKNOWN])
def test_lapsed_attempt_is_repeated_with_a_new_timeout_once_its_hedge_has_failed(hedge_reply):
    call, first = started(timeout_s=DefaultTimeout(2))
    call.on_silence("c1")
    call.now = 1.5
    assert call.on_reply(TOO_LATE, first) == []
    call.now = 3.0
    call.on_reply(hedge_reply)
    assert call.pending[-1].timeout_s == pytest.approx(2)


def test_window_follows_the_round_trips_and_the_size():
    assert started()[1].window_s == pytest.approx(0.02, abs=0.001)
    assert 0.2 <= started(round_trip_s=0.1)[1].window_s <= 0.41
    assert started(replace(PUT, values=[bytes(1_000_000)]))[1].window_s > 0.1


@pytest.mark.parametrize(
    "timeout_s, window_s", [(0.05, 0.051), (0.07, 0.02), (DefaultTimeout(0.05), 0.02)], ids=str
)
def test_window_is_all_of_a_users_timeout_that_leaves_no_time_for_a_lapse(timeout_s, window_s):
    assert started(timeout_s=timeout_s)[1].window_s == pytest.approx(window_s, abs=0.0005)


def test_window_allows_for_a_load_only_until_round_trips_were_measured_under_it():
    call, first = started()
    coordinators = call.call.coordinators
    coordinators.load[first.coordinator] = 57
    assert coordinators.sudden_load_s(1) == pytest.approx(0.1)
    assert coordinators.sudden_load_s(10_000) == 0.3
    call.on_reply(DONE)
    assert coordinators.sudden_load_s(1) == 0


@pytest.mark.parametrize("size", [1, 1_000_000])
def test_window_allows_for_a_coordinator_that_is_slower_than_the_others_until_it_recovers(size):
    coordinators = (call := started(names=["c1", "c2", "c3"])[0]).call.coordinators
    slow, quick, _ = call.all
    for one in call.all:
        coordinators.on_round_trip(one, 1.0 if one is slow else 0.001, 0, size)
    assert coordinators.window_s(slow, size) >= 2
    assert coordinators.window_s(quick, size) == pytest.approx(0.02)
    for tenths in range(600):
        coordinators.on_round_trip(slow, 0.001, tenths / 10, size)
    assert coordinators.window_s(slow, size) == pytest.approx(0.02)


def unavailable(count=1):
    return PutDone(
        [None] * count, tuple(Failure(at, Code.UNAVAILABLE, 2, 0) for at in range(count))
    )


def attempts_until_the_end(call, effects, healthy=()):
    """Refuse each attempt unless its coordinator is `healthy`, while other calls get answers."""
    asked = []
    while isinstance(sent := effects[-1], Sent):
        asked.append(sent.coordinator)
        call.call.timeouts.on_answer(call.now)
        is_served = sent.coordinator in healthy
        effects = call.on_reply(DONE if is_served else unavailable(len(sent.message.keys)))
    return asked


@pytest.mark.parametrize("names", [("c1",), ("c1", "c2")])
def test_put_that_has_left_a_mint_is_resent_until_its_timeout(names):
    call, _ = started(names=names, timeout_s=1.0)
    asked = attempts_until_the_end(call, call.on_reply(Refused(Code.UNKNOWN, LAPSED)))
    assert len(asked) > 4 and 0.7 < call.now < 1.1


def lapsed_key(code):
    return PutDone([None], (Failure(0, code, 2, 0, LAPSED),))


@pytest.mark.parametrize(
    "next_lapse", [None, TOO_LATE, lapsed_key(Code.EXPIRED)], ids=["once", "request", "key"]
)
@pytest.mark.parametrize(
    "lapse, code",
    [
        (TOO_LATE, Code.TOO_MANY_SIBLINGS),
        (lapsed_key(Code.EXPIRED), Code.TOO_MANY_SIBLINGS),
        (Refused(Code.UNKNOWN, LAPSED), Code.UNKNOWN),
        (lapsed_key(Code.UNKNOWN), Code.UNKNOWN),
    ],
    ids=["unapplied request", "unapplied key", "unknown request", "unknown key"],
)
def test_failure_after_a_lapse_is_definite_only_if_no_node_can_have_minted_the_put(
    lapse, code, next_lapse
):
    call, _ = started()
    (resent,) = call.on_reply(lapse)
    if next_lapse:
        (resent,) = call.on_reply(next_lapse)
    assert resent.message.options.again == (code == Code.UNKNOWN)
    (answer,) = call.on_reply(PutDone([None], (Failure(0, Code.TOO_MANY_SIBLINGS, 2, 0),)))
    assert [one.code for one in answer.reply.failures] == [code]


def test_put_that_has_lapsed_unapplied_fails_at_once_if_too_few_nodes_are_healthy():
    call, _ = started(timeout_s=1.0)
    assert attempts_until_the_end(call, call.on_reply(TOO_LATE)) == ["c1", "c2"]
    assert call.now == 0


def test_put_that_has_left_a_mint_tries_a_far_coordinator():
    call = Played(replace(PUT, options=PUT.options._replace(quorum=3)), ("c1", "c2"))
    call.call.coordinators.use(call.all[:1], call.all[1:])
    call.start()
    lapse = call.on_reply(Refused(Code.UNKNOWN, LAPSED))
    assert attempts_until_the_end(call, lapse, {"c2"}) == ["c1", "c2"]


def test_neither_a_second_put_nor_another_key_waits_for_a_mint_that_was_left():
    call, _ = started(timeout_s=DefaultTimeout(1.0))
    call.on_reply(Refused(Code.UNKNOWN, LAPSED))
    attempts_until_the_end(call, call.on_reply(PutDone([b"context"], (), (0,))))
    assert call.now < 0.1
    call, _ = started(replace(MIXED, contexts=[None, None]), timeout_s=DefaultTimeout(1.0))
    failures = Failure(0, Code.UNKNOWN, 2, 0, LAPSED), Failure(1, Code.UNAVAILABLE, 2, 0)
    call.on_reply(PutDone([None, None], failures))
    attempts_until_the_end(call, call.on_reply(DONE))
    assert call.now < 0.1
