"""Tests of how a client retries one request at one coordinator after another."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.client.attempts import ROUNDS, Answered, Attempt, Attempts
from dynamo_ray.core.client.replies import merge_replies
from dynamo_ray.core.messages.encoding import TOO_OLD
from dynamo_ray.core.messages.exact import ClientExact, ExactDone, Kind, Outcome
from dynamo_ray.core.messages.messages import (
    ClientGet,
    ClientPut,
    Code,
    Failure,
    GetDone,
    PutDone,
    Refused,
)
from dynamo_ray.core.messages.options import RequestOptions

PUT = ClientPut([b"k"], [b"v"], [None], [b"i" * 16], [0])
PUT_AGAIN = replace(PUT, options=RequestOptions(0, False, again=True))
GET = ClientGet([b"k"])
DONE = PutDone([b"context"])
BUSY = Refused(Code.OVERLOADED, "busy")


def code_of(effects: list[Any]) -> int:
    (answered,) = effects
    assert isinstance(answered, Answered)
    return int(answered.reply.code)


def test_request_ends_with_the_first_answer_from_a_coordinator() -> None:
    attempts = Attempts(PUT, ["c1", "c2"])
    assert attempts.start() == [Attempt("c1", PUT)]
    assert attempts.on_reply(DONE) == [Answered(DONE)]
    assert attempts.on_reply(DONE) == attempts.on_failure(True) == attempts.on_deadline() == []


def test_put_is_retried_with_same_put_ids_after_lost_connection() -> None:
    attempts = Attempts(PUT, ["c1", "c2"])
    attempts.start()
    assert attempts.on_failure(maybe_applied=True) == [Attempt("c2", PUT_AGAIN)]
    assert attempts.on_reply(DONE) == [Answered(DONE)]


def test_pause_before_retries_grows_with_each_round() -> None:
    attempts = Attempts(GET, ["c1", "c2"])
    waits = [attempts.start()] + [attempts.on_failure(False) for _ in range(5)]
    assert [effect.wait_s for (effect,) in waits] == [0.0, 0.0, 0.05, 0.05, 0.1, 0.1]
    assert code_of(attempts.on_failure(False)) == Code.UNAVAILABLE


def test_put_without_any_coordinator_is_unavailable() -> None:
    assert code_of(Attempts(PUT, []).start()) == Code.UNAVAILABLE


def test_lost_connections_make_a_put_outcome_unknown_and_a_get_unavailable() -> None:
    for message, code in ((PUT, Code.UNKNOWN), (GET, Code.UNAVAILABLE)):
        attempts = Attempts(message, ["c1"])
        attempts.start()
        for _ in range(ROUNDS - 1):
            assert attempts.on_failure(True)
        assert code_of(attempts.on_failure(False)) == code


def test_put_is_retried_only_once_if_coordinators_are_overloaded() -> None:
    """More retries would only add load to a cluster that is already overloaded."""
    for reachable, second in (
        (["c1"], Attempt("c1", PUT, 0.05)),
        (["c1", "c2", "c3"], Attempt("c2", PUT)),
    ):
        attempts = Attempts(PUT, reachable)
        attempts.start()
        assert attempts.on_reply(BUSY) == [second]
        assert attempts.on_reply(BUSY) == [Answered(BUSY)]


def test_put_with_unknown_outcome_keeps_retrying_while_coordinators_are_overloaded() -> None:
    attempts = Attempts(PUT, ["c1", "c2", "c3"])
    attempts.start()
    attempts.on_failure(maybe_applied=True)
    attempts.on_reply(BUSY)
    assert attempts.on_reply(BUSY) == [Attempt("c1", PUT_AGAIN, 0.05)]
    assert attempts.on_reply(DONE) == [Answered(DONE)]


def test_permanent_refusal_is_returned_without_retry() -> None:
    attempts = Attempts(PUT, ["c1", "c2"])
    attempts.start()
    refused = Refused(Code.BAD_REQUEST, "no")
    assert attempts.on_reply(refused) == [Answered(refused)]


def test_put_has_unknown_outcome_at_the_client_timeout() -> None:
    attempts = Attempts(PUT, ["c1"])
    attempts.start()
    assert code_of(attempts.on_deadline()) == Code.UNKNOWN


@pytest.mark.parametrize("code", [Code.UNAVAILABLE, Code.TOO_MANY_SIBLINGS])
def test_put_has_an_unknown_outcome_if_its_first_attempt_gets_no_reply_and_its_retry_fails(
    code: Code,
) -> None:
    """The first coordinator may have minted the put before it was lost (rule known-outcomes)."""
    attempts = Attempts(PUT, ["c1", "c2"])
    attempts.start()
    attempts.on_failure(maybe_applied=True)
    (answered,) = attempts.on_reply(PutDone([None], (Failure(0, code, 2, 1),)))
    assert answered == Answered(PutDone([None], (Failure(0, Code.UNKNOWN, 2, 1),)))


def test_unanswered_put_has_unknown_outcome_if_the_second_coordinator_refuses_it() -> None:
    attempts = Attempts(PUT, ["c1", "c2"])
    attempts.start()
    attempts.on_failure(maybe_applied=True)
    assert code_of(attempts.on_reply(Refused(Code.FORBIDDEN, "not you"))) == Code.UNKNOWN


def test_put_retried_after_a_lost_connection_returns_the_permanent_error_of_the_retry() -> None:
    attempts = Attempts(PUT, ["c1", "c2"])
    attempts.start()
    attempts.on_failure(maybe_applied=True)
    refused = PutDone([None], (Failure(0, Code.VALUE_SIZE, 1, 2),))
    assert attempts.on_reply(refused) == [Answered(refused)]


def test_get_retried_after_a_lost_connection_returns_the_error_of_the_retry() -> None:
    attempts = Attempts(GET, ["c1", "c2"])
    attempts.start()
    attempts.on_failure(maybe_applied=True)
    failed = GetDone([None], [b""], False, (Failure(0, Code.UNAVAILABLE, 2, 1),))
    assert attempts.on_reply(failed) == [Answered(failed)]


def test_put_goes_to_next_coordinator_if_the_first_is_silent() -> None:
    attempts = Attempts(PUT, ["c1", "c2"])
    attempts.start()
    assert attempts.on_silence("c1") == [Attempt("c2", PUT_AGAIN)]
    assert attempts.on_silence("c2") == [], "all coordinators are unresponsive"
    assert attempts.on_reply(DONE) == [Answered(DONE)]


@pytest.mark.parametrize("end", ["marked", "refused", "lost", "silent", "late"])
def test_client_asks_replicas_to_remember_a_hedged_put_so_its_late_copy_is_deduplicated(
    end: str,
) -> None:
    """Without the mark, the retry could mint a duplicate that an overwrite does not hide."""
    attempts, marked = Attempts(PUT, ["c1", "c2"]), PutDone([b"context with mark"])
    attempts.start()
    attempts.on_silence("c1")
    assert attempts.on_reply(DONE, PUT) == [Attempt("c1", PUT_AGAIN)]
    out = {
        "marked": lambda: attempts.on_reply(marked, PUT_AGAIN),
        "refused": lambda: attempts.on_reply(BUSY, PUT_AGAIN),
        "lost": lambda: attempts.on_failure(True),
        "silent": lambda: attempts.on_silence("c1"),
        "late": attempts.on_deadline,
    }[end]()
    assert out == [Answered(marked if end == "marked" else DONE)]


def test_retried_batch_put_is_protected_from_duplicates_even_if_one_key_has_a_bad_context() -> None:
    failures = (Failure(0, Code.INVALID_CONTEXT, 0, 0),)
    attempts, marked = Attempts(THREE, ["c1", "c2"]), PutDone([None, b"L+", b"M+"], failures)
    attempts.start()
    (retry,) = attempts.on_silence("c1")
    first = PutDone([None, b"L", b"M"], failures)
    assert attempts.on_reply(first, THREE) == [Attempt("c1", retry.message)]
    assert attempts.on_reply(marked, retry.message) == [Answered(marked)]


def test_batch_put_reports_success_for_a_key_stored_by_the_first_attempt_but_refused_on_retry() -> (
    None
):
    first = PutDone([None, b"L", b"M"], (Failure(0, Code.INVALID_CONTEXT, 0, 0),))
    second = PutDone([b"K+", None, b"M+"], (Failure(1, Code.INVALID_CONTEXT, 0, 0),))
    attempts = Attempts(THREE, ["c1", "c2"])
    attempts.start()
    (retry,) = attempts.on_silence("c1")
    attempts.on_reply(first, THREE)
    assert attempts.on_reply(second, retry.message) == [Answered(first)]


@pytest.mark.parametrize(("pool", "request_"), [(["c1"], PUT), (["c1", "c2"], PUT_AGAIN)])
def test_slow_put_returns_on_its_first_success_if_no_retry_is_still_in_flight(
    pool, request_
) -> None:
    attempts = Attempts(PUT, pool)
    attempts.start()
    attempts.on_silence("c1")
    assert attempts.on_reply(DONE, request_) == [Answered(DONE)]


def test_newly_found_coordinator_is_tried_if_the_first_is_silent() -> None:
    attempts = Attempts(PUT, ["c1"])
    attempts.start()
    assert attempts.on_silence("c1", ["c1"]) == []
    assert attempts.on_silence("c1", ["c2", "c1"]) == [Attempt("c2", PUT_AGAIN)]


def test_write_is_not_reported_as_invalid_if_an_earlier_attempt_may_have_been_applied() -> None:
    """An older release refuses an `update` that keeps an expiry, which is then sent anew."""
    failed = PutDone([None], (Failure(0, Code.BAD_REQUEST, 2, 0),))
    unknown = PutDone([None], (Failure(0, Code.UNKNOWN, 2, 0),))
    for message, reply, end in (
        (EXACT, Refused(Code.BAD_REQUEST, "TTL"), Refused(Code.UNKNOWN, "TTL")),
        (PUT, failed, unknown),
    ):
        attempts = Attempts(message, ["c1", "c2"])
        attempts.start()
        attempts.on_failure(True)
        assert attempts.on_reply(reply) == [Answered(end)]


def test_put_whose_retry_failed_still_waits_for_the_slow_first_coordinator() -> None:
    """c2 reaches no quorum, but c1 may only be paused and may still report success."""
    for last, end in ((DONE, DONE), ("late", None), ("lost", None)):
        attempts = Attempts(PUT, ["c1", "c2"])
        attempts.start()
        attempts.on_silence("c1")
        assert attempts.on_reply(PutDone([None], (Failure(0, Code.UNAVAILABLE, 2, 1),))) == []
        if last == "late":
            out = attempts.on_deadline()
        else:
            out = attempts.on_failure(True) if last == "lost" else attempts.on_reply(last)
        unknown = PutDone([None], (Failure(0, Code.UNKNOWN, 2, 1),))
        assert out == [Answered(end or unknown)]


@pytest.mark.parametrize("first", [Code.TOO_MANY_SIBLINGS, Code.UNKNOWN])
def test_hedged_put_has_failed_if_both_coordinators_refuse_it(first: Code) -> None:
    def failed(code: Code) -> PutDone:
        return PutDone([None], (Failure(0, code, 2, 0),))

    attempts = Attempts(PUT, ["c1", "c2"])
    attempts.start()
    attempts.on_silence("c1")
    assert attempts.on_reply(failed(first), PUT) == []
    assert attempts.on_reply(failed(Code.TOO_MANY_SIBLINGS), PUT_AGAIN) == [Answered(failed(first))]


def test_permanent_error_of_a_retry_is_returned_without_awaiting_the_first_coordinator() -> None:
    attempts = Attempts(PUT, ["c1", "c2"])
    attempts.start()
    attempts.on_silence("c1")
    refused = PutDone([None], (Failure(0, Code.VALUE_SIZE, 1, 2),))
    assert attempts.on_reply(refused) == [Answered(refused)]


def test_overloaded_coordinator_is_retried_while_another_is_silent() -> None:
    attempts = Attempts(PUT, ["c1", "c2"])
    attempts.start()
    assert attempts.on_silence("c1") == [Attempt("c2", PUT_AGAIN)]
    assert attempts.on_reply(BUSY) == [Attempt("c2", PUT_AGAIN, 0.05)]
    assert attempts.on_reply(BUSY) == [Attempt("c2", PUT_AGAIN, 0.1)]
    assert attempts.on_reply(BUSY) == [], "c1 is unresponsive, but already has the request"
    assert attempts.on_failure(True) == [Attempt("c1", PUT_AGAIN, 0.05)], (
        "c1's connection was lost, so c1 can be tried again"
    )


def test_partial_get_answers_are_combined_key_by_key() -> None:
    two = ClientGet([b"k", b"l", b"m"])
    bad = [Failure(i, Code.UNAVAILABLE, 2, 1) for i in range(3)]
    one = GetDone([b"K", None, None], [b"1", b"", b""], False, (bad[1], bad[2]))
    other = GetDone([None, b"L", None], [b"", b"2", b""], False, (bad[0], bad[2]))
    for first, second in ((one, other), (other, one)):
        attempts = Attempts(two, ["c1", "c2"])
        attempts.start()
        attempts.on_silence("c1")
        assert attempts.on_reply(first) == []
        (answered,) = attempts.on_reply(second)
        both = GetDone([b"K", b"L", None], [b"1", b"2", b""], False, (bad[2],))
        assert answered == Answered(both)
    attempts = Attempts(two, ["c1", "c2"])
    attempts.start()
    attempts.on_silence("c1")
    attempts.on_reply(one)
    assert attempts.on_reply(Refused(Code.UNAVAILABLE, "no")) == [Answered(one)]


def last_asked(out: list[Any]) -> Any:
    return next((one.coordinator for one in reversed(out) if isinstance(one, Attempt)), None)


POOR = PutDone([None], (Failure(0, Code.UNAVAILABLE, 2, 1),))
_replies = st.sampled_from(
    [DONE, BUSY, POOR, Refused(Code.NOT_READY), Refused(Code.FORBIDDEN)]
    + ["lost", "unsent", "late", "silent"]
)


@given(st.lists(_replies, max_size=20), st.integers(0, 3))
def test_put_that_may_have_been_applied_is_never_reported_as_a_definite_failure(
    events: list[Any], count: int
) -> None:
    attempts = Attempts(PUT, [f"c{i}" for i in range(count)])
    out, maybe_applied, ended = attempts.start(), False, 0
    for event in [*events, "late"]:
        if any(isinstance(one, Answered) for one in out):
            break
        assert sum(isinstance(one, Attempt) for one in out) > ended, "no attempt is open"
        if event == "late":
            out += attempts.on_deadline()
            maybe_applied = True
        elif event == "silent":
            out += attempts.on_silence(last_asked(out))
        elif event in ("lost", "unsent"):
            ended += 1
            maybe_applied = maybe_applied or event == "lost"
            out += attempts.on_failure(event == "lost")
        else:
            ended += 1
            out += attempts.on_reply(event)
    answers = [one.reply for one in out if isinstance(one, Answered)]
    assert len(answers) == 1
    is_open = sum(isinstance(one, Attempt) for one in out) > ended
    if (maybe_applied or is_open) and answers[0] != DONE:
        failure = answers[0] if isinstance(answers[0], Refused) else answers[0].failures[0]
        assert failure.code == Code.UNKNOWN
    assert len([one for one in out if isinstance(one, Attempt)]) <= ROUNDS * max(count, 1)


THREE = ClientPut([b"k", b"l", b"m"], [b"v"] * 3, [None] * 3, [b"1", b"2", b"3"], [0] * 3)
UNAVAILABLE = Failure(0, Code.UNAVAILABLE, 2, 1)


def test_unavailable_keys_alone_are_retried_at_another_coordinator() -> None:
    """The first coordinator may be cut off from nodes that the second one can reach."""
    attempts = Attempts(THREE, ["c1", "c2", "c3"])
    attempts.start()
    siblings = Failure(0, Code.TOO_MANY_SIBLINGS, 1, 2)
    poor = PutDone([None, b"L", None], (siblings, UNAVAILABLE._replace(index=2)))
    only_m = ClientPut([b"m"], [b"v"], [None], [b"3"], [0])
    assert attempts.on_reply(poor) == [Attempt("c2", only_m)]
    assert attempts.on_reply(PutDone([b"M"])) == [
        Answered(PutDone([None, b"L", b"M"], (siblings,)))
    ]


def test_unavailable_request_is_tried_at_only_two_coordinators() -> None:
    for message, poor in (
        (PUT, PutDone([None], (UNAVAILABLE,))),
        (GET, GetDone([None], [b""], False, (UNAVAILABLE,))),
    ):
        attempts = Attempts(message, ["c1", "c2", "c3"])
        attempts.start()
        assert attempts.on_reply(poor) == [Attempt("c2", message)]
        assert attempts.on_reply(poor) == [Answered(poor)]


def test_put_that_fails_as_unavailable_is_not_retried_at_a_coordinator_already_tried() -> None:
    attempts = Attempts(PUT, ["c1", "c2"])
    attempts.start()
    attempts.on_reply(BUSY)
    assert attempts.on_reply(POOR) == [Answered(POOR)]


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("again", [False, True])
def test_retried_batch_get_reports_per_key_whether_the_read_quorum_was_degraded(
    strict: bool, again: bool
) -> None:
    """Older releases flag a whole answer as degraded, rather than single keys.

    In a strict answer, that flag refers only to the keys that failed.
    """
    missing = [UNAVAILABLE._replace(index=row) for row in range(2)]
    of_one = [row for row, flag in enumerate((again, not strict)) if flag]
    for rows, is_degraded in ((2, again), (1, of_one if len(of_one) == 1 else bool(of_one))):
        attempts = Attempts(ClientGet([b"k", b"l"], RequestOptions(0, strict)), ["c1", "c2"])
        attempts.start()
        states, macs = ([None, b"L"], [b"", b"2"]) if rows == 1 else ([None] * 2, [b""] * 2)
        attempts.on_reply(GetDone(states, macs, True, tuple(missing[:rows])))
        out = attempts.on_reply(GetDone([b"K", b"L"][:rows], [b"1", b"2"][:rows], again))
        assert out == [Answered(GetDone([b"K", b"L"], [b"1", b"2"], is_degraded))]


def test_third_coordinator_is_tried_if_one_is_silent_and_one_fails() -> None:
    """The unresponsive coordinator may be dead or may still succeed. The best answer wins."""
    attempts = Attempts(PUT, ["c1", "c2", "c3", "c4"])
    attempts.start()
    assert attempts.on_silence("c1") == [Attempt("c2", PUT_AGAIN)]
    assert attempts.on_reply(POOR) == [Attempt("c3", PUT_AGAIN)]
    assert attempts.on_reply(POOR) == [], "no fourth coordinator is tried"
    assert attempts.on_reply(DONE) == [Answered(DONE)]


@pytest.mark.parametrize("last", ["lost", "silent", "late", "unreadable"])
def test_unanswered_retry_ends_a_put_with_unknown_outcome_and_a_get_as_unavailable(
    last: str,
) -> None:
    siblings = Failure(0, Code.TOO_MANY_SIBLINGS, 1, 2)
    found = GetDone([None, None], [b"", b""], False, (siblings, UNAVAILABLE._replace(index=1)))
    stored = PutDone([None, None, b"M"], found.failures)
    for message, poor in ((ClientGet([b"k", b"l"]), found), (THREE, stored)):
        attempts = Attempts(message, ["c1", "c2", "c3"])
        attempts.start()
        attempts.on_reply(poor)
        (answered,) = {
            "lost": lambda one: one.on_failure(True),
            "silent": lambda one: one.on_silence("c2"),
            "late": lambda one: one.on_deadline(),
            "unreadable": lambda one: one.on_reply(Refused(Code.UNKNOWN, "what?")),
        }[last](attempts)
        codes = [failure.code for failure in answered.reply.failures]
        end = Code.UNKNOWN if message is THREE else Code.UNAVAILABLE
        assert codes == [Code.TOO_MANY_SIBLINGS, end]


def test_put_that_fails_as_unavailable_and_then_as_overloaded_reports_the_overload() -> None:
    siblings = Failure(0, Code.TOO_MANY_SIBLINGS, 1, 2)
    attempts = Attempts(THREE, ["c1", "c2", "c3"])
    attempts.start()
    attempts.on_reply(PutDone([None, b"L", None], (siblings, UNAVAILABLE._replace(index=2))))
    busy = Failure(2, Code.OVERLOADED, 2, 1, "busy")
    assert attempts.on_reply(BUSY) == [Answered(PutDone([None, b"L", None], (siblings, busy)))]


@pytest.mark.parametrize("code", [Code.NOT_READY, Code.EXPIRED, Code.BAD_REQUEST, None])
def test_put_is_retried_at_a_third_coordinator_if_the_second_is_unreachable_or_rejects_it(
    code: Code | None,
) -> None:
    attempts = Attempts(PUT, ["c1", "c2", "c3"])
    attempts.start()
    attempts.on_reply(POOR)
    for answer in (Attempt("c3", PUT), Answered(POOR)):
        out = attempts.on_failure(False) if code is None else attempts.on_reply(Refused(code, "no"))
        assert out == [answer]


_codes = st.sampled_from([None, Code.UNAVAILABLE, Code.UNKNOWN, Code.TOO_MANY_SIBLINGS])
_turns = st.one_of(
    st.sampled_from(["lost", "unsent", "late", "silent", "busy"]),
    st.tuples(_codes, _codes, _codes),
)


@pytest.mark.extended
@given(st.lists(_turns, max_size=12), st.integers(1, 4), st.randoms())
def test_batch_put_never_reports_a_definite_failure_for_a_key_that_it_may_have_written(
    turns: list[Any], count: int, chance: Any
) -> None:
    """In any order of answers, each key's result agrees with what the coordinators did."""
    attempts = Attempts(THREE, [f"c{i}" for i in range(count)])
    keys, working = list(THREE.keys), []
    stored: set[bytes] = set()
    perhaps: set[bytes] = set()
    out = attempts.start()
    for turn in turns:
        working += [one for one in out if isinstance(one, Attempt)]
        if any(isinstance(one, Answered) for one in out):
            break
        if turn == "late":
            perhaps.update(*(attempt.message.keys for attempt in working))
            out = attempts.on_deadline()
        elif turn == "silent":
            if working:
                out = attempts.on_silence(working[-1].coordinator)
        elif working:
            attempt = working.pop(chance.randrange(len(working)))
            codes = dict(zip(keys, turn, strict=True)) if isinstance(turn, tuple) else {}
            if turn == "lost":
                perhaps.update(attempt.message.keys)
                out = attempts.on_failure(True)
            elif turn == "unsent":
                out = attempts.on_failure(False)
            elif turn == "busy":
                out = attempts.on_reply(BUSY)
            else:
                stored.update(key for key in attempt.message.keys if codes[key] is None)
                perhaps.update(key for key in attempt.message.keys if codes[key] == Code.UNKNOWN)
                out = attempts.on_reply(_answer_to(attempt.message.keys, codes))
        else:
            out = []
    for answered in (one for one in out if isinstance(one, Answered)):
        perhaps.update(*(attempt.message.keys for attempt in working))
        _judge(answered.reply, keys, stored, perhaps)


def _answer_to(keys: Any, codes: dict[bytes, Any]) -> PutDone:
    failures = [Failure(i, codes[k], 2, 1) for i, k in enumerate(keys) if codes[k] is not None]
    return PutDone([k.upper() if codes[k] is None else None for k in keys], tuple(failures))


def _judge(reply: Any, keys: list[bytes], stored: set[bytes], perhaps: set[bytes]) -> None:
    if isinstance(reply, Refused):
        assert reply.code == Code.UNKNOWN or not (stored | perhaps)
        return
    codes = {failure.index: failure.code for failure in reply.failures}
    for row, key in enumerate(keys):
        if row not in codes:
            assert key in stored
            assert reply.contexts[row] == key.upper()
        elif codes[row] != Code.UNKNOWN:
            assert key not in stored | perhaps


# ---- exact keys

EXACT = ClientExact([b"k"], [Kind.PUT], [b"v"], [0], [0], [b"i" * 16])
AGAIN = replace(EXACT, again=True)
WRITTEN = ExactDone([Outcome.DONE], [5], [None], [0])
NOT_MET = ExactDone([Outcome.REFUSED], [4], [b"there"], [0])


def test_possibly_applied_linearizable_write_is_resent_with_the_retry_flag() -> None:
    attempts = Attempts(EXACT, ["c1", "c2", "c3"])
    assert attempts.start() == [Attempt("c1", EXACT)]
    assert attempts.on_failure(maybe_applied=False) == [Attempt("c2", EXACT)]
    assert attempts.on_failure(maybe_applied=True) == [Attempt("c3", AGAIN)]
    assert attempts.on_reply(WRITTEN, AGAIN) == [Answered(WRITTEN)]


def test_client_waits_for_a_retry_in_flight_before_reporting_a_failed_conditional_write() -> None:
    """c2 may still apply the write after c1 has found that its condition does not hold."""
    attempts = Attempts(EXACT, ["c1", "c2"])
    attempts.start()
    assert attempts.on_silence("c1") == [Attempt("c2", AGAIN)]
    assert attempts.on_reply(NOT_MET, EXACT) == []
    assert attempts.on_reply(WRITTEN, AGAIN) == [Answered(WRITTEN)]


def test_conditional_write_has_unknown_outcome_if_one_attempt_is_rejected_and_one_times_out() -> (
    None
):
    attempts = Attempts(EXACT, ["c1", "c2"])
    attempts.start()
    attempts.on_silence("c1")
    attempts.on_reply(NOT_MET, EXACT)
    (answered,) = attempts.on_deadline()
    assert [failure.code for failure in answered.reply.failures] == [Code.UNKNOWN]


def test_failed_conditional_write_is_reported_at_once_if_no_retry_can_still_apply_it() -> None:
    attempts = Attempts(EXACT, ["c1", "c2"])
    attempts.start()
    attempts.on_silence("c1")
    assert attempts.on_reply(NOT_MET, AGAIN) == [Answered(NOT_MET)]
    for reachable in (["c1"], ["c1", "c2"]):
        attempts = Attempts(EXACT, reachable)
        attempts.start()
        if reachable == ["c1"]:
            assert attempts.on_silence("c1") == [], "there is no other coordinator"
        assert attempts.on_reply(NOT_MET, EXACT) == [Answered(NOT_MET)]


def test_unavailable_linearizable_key_is_retried_at_another_coordinator() -> None:
    two = ClientExact(
        *[column * 2 for column in (EXACT.keys, EXACT.kinds, EXACT.values)],
        [0, 0],
        [0, 0],
        [b"i" * 16, b"j" * 16],
    )
    away = ExactDone([0, 0], [5, 0], [None] * 2, [0, 0], 7, (Failure(1, Code.UNAVAILABLE, 2, 1),))
    attempts = Attempts(two, ["c1", "c2"])
    attempts.start()
    assert attempts.on_reply(away, two) == [Attempt("c2", replace(EXACT, ids=[b"j" * 16]))]
    both = ExactDone([0, 0], [5, 5], [None] * 2, [0, 0], 7)
    assert attempts.on_reply(WRITTEN, EXACT) == [Answered(both)]


def test_merging_the_replies_to_a_retried_request_keeps_the_latest_server_timestamp() -> None:
    """With the earlier clock, the client's next operation ids might be refused as too old."""
    away = ExactDone([0], [0], [None], [0], 7, (Failure(0, Code.UNAVAILABLE, 2, 1),))
    for clock, latest in ((5, 7), (9, 9)):
        attempts = Attempts(EXACT, ["c1", "c2"])
        attempts.start()
        assert attempts.on_reply(away, EXACT) == [Attempt("c2", EXACT)]
        done = replace(WRITTEN, clock=clock)
        assert attempts.on_reply(done, EXACT) == [Answered(replace(done, clock=latest))]
    assert merge_replies(away, replace(WRITTEN, clock=5)).clock == 7


def test_client_skips_a_coordinator_too_old_to_support_linearizable_keys() -> None:
    old = Refused(12, "no message is of kind 60")
    attempts = Attempts(EXACT, ["old", "new"])
    attempts.start()
    assert attempts.on_reply(old, EXACT) == [Attempt("new", EXACT)]
    assert attempts.on_reply(WRITTEN, EXACT) == [Answered(WRITTEN)]
    attempts = Attempts(EXACT, ["old"])
    out = attempts.start()
    while not attempts.answered:
        out = attempts.on_reply(old, EXACT)
    assert out == [Answered(TOO_OLD)] and "no exact keys" in TOO_OLD.text


def test_put_is_resent_without_the_retry_flag_to_coordinators_of_an_older_release() -> None:
    """An older coordinator refuses the flag, and the remaining ones may be just as old."""
    attempts = Attempts(PUT, ["c1", "c2", "c3"])
    attempts.start()
    attempts.on_failure(maybe_applied=True)
    assert attempts.on_reply(Refused(Code.BAD_REQUEST, "8 fields"), PUT_AGAIN) == [
        Attempt("c2", PUT)
    ]
    assert attempts.on_failure(maybe_applied=True) == [Attempt("c3", PUT)]
    assert code_of(attempts.on_reply(Refused(Code.BAD_REQUEST, "no"), PUT)) == Code.UNKNOWN


DEGRADED = GetDone([b"stale"], [b"mac"], True)
FRESH = GetDone([b"fresh"], [b"mac"])


@pytest.mark.parametrize(
    "second, expected",
    [
        (FRESH, FRESH),
        (replace(FRESH, degraded=True), DEGRADED),
        (GetDone([None], [b""], False, (Failure(0, Code.UNAVAILABLE, 2, 0),)), DEGRADED),
        (BUSY, DEGRADED),
    ],
)
def test_degraded_read_stands_unless_one_other_coordinator_does_better(second, expected):
    attempts = Attempts(GET, ["c1", "c2", "c3"])
    attempts.start()
    assert attempts.on_reply(DEGRADED, GET, ["c3", "c2"]) == [Attempt("c3", GET)]
    assert attempts.on_reply(second, GET, ["c2"]) == [Answered(expected)]


@pytest.mark.parametrize(
    "second", [DONE, BUSY, PutDone([None], (Failure(0, Code.UNAVAILABLE, 2, 0),))]
)
def test_put_with_too_few_copies_is_resent_once_and_stays_unknown_if_that_fails(second):
    attempts = Attempts(PUT, ["c1", "c2", "c3"])
    attempts.start()
    unknown = PutDone([None], (Failure(0, Code.UNKNOWN, 2, 1),))
    assert attempts.on_reply(unknown, PUT) == [Attempt("c2", PUT_AGAIN)]
    (answered,) = attempts.on_reply(second, PUT_AGAIN)
    assert [one.code for one in answered.reply.failures] == [Code.UNKNOWN] * (second != DONE)
