"""Tests of how a client retries one request at one coordinator after another."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.client.attempts import Reason
from dynamo_ray.core.client.call import ROUNDS, Answer
from dynamo_ray.core.client.timeouts import DefaultTimeout
from dynamo_ray.core.messages.exact import ClientExact, ExactDone, Outcome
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
from tests.core.client.calls import Named, Played, Sent
from tests.core.client.requests import BUSY, DONE, EXACT, GET, PUT, PUT_AGAIN, code_of


def test_request_ends_with_the_first_answer_from_a_coordinator() -> None:
    call = Played(PUT, ["c1", "c2"])
    assert call.start() == [Sent("c1", PUT)]
    assert call.on_reply(DONE) == [Answer(DONE)]


def test_put_is_retried_with_same_put_ids_after_lost_connection() -> None:
    call = Played(PUT, ["c1", "c2"])
    call.start()
    assert call.on_failure(maybe_applied=True) == [Sent("c2", PUT_AGAIN)]
    assert call.on_reply(DONE) == [Answer(DONE)]


def test_pause_before_retries_grows_with_each_round() -> None:
    call = Played(GET, ["c1", "c2"])
    waits = [call.start()] + [call.on_failure(False) for _ in range(5)]
    assert [effect.pause_s for (effect,) in waits] == [0.0, 0.0, 0.05, 0.05, 0.1, 0.1]
    assert code_of(call.on_failure(False)) == Code.UNAVAILABLE


def test_put_without_any_coordinator_is_unavailable() -> None:
    assert code_of(Played(PUT, []).start()) == Code.UNAVAILABLE


def test_lost_connections_make_a_put_outcome_unknown_and_a_get_unavailable() -> None:
    for message, code in ((PUT, Code.UNKNOWN), (GET, Code.UNAVAILABLE)):
        call = Played(message, ["c1"])
        call.start()
        for _ in range(ROUNDS - 1):
            assert call.on_failure(True)
        assert code_of(call.on_failure(False)) == code


def test_put_pauses_after_two_coordinators_were_overloaded() -> None:
    """More retries would only add load to a cluster that is already overloaded."""
    for reachable, second in (
        (["c1"], Sent("c1", PUT, 0.05)),
        (["c1", "c2", "c3"], Sent("c2", PUT)),
    ):
        call = Played(PUT, reachable)
        call.start()
        assert call.on_reply(BUSY) == [second]
        assert [call.on_reply(BUSY)[0].pause_s for _ in range(3)] == [0.05, 0.1, 0.2]


def test_put_with_unknown_outcome_keeps_retrying_while_coordinators_are_overloaded() -> None:
    call = Played(PUT, ["c1", "c2", "c3"])
    call.start()
    call.on_failure(maybe_applied=True)
    call.on_reply(BUSY)
    assert call.on_reply(BUSY) == [Sent("c1", PUT_AGAIN, 0.1)]
    assert call.on_reply(DONE) == [Answer(DONE)]


def test_permanent_refusal_is_returned_without_retry() -> None:
    call = Played(PUT, ["c1", "c2"])
    call.start()
    refused = Refused(Code.FORBIDDEN, "no")
    assert call.on_reply(refused) == [Answer(refused)]


def test_put_has_unknown_outcome_at_the_client_timeout() -> None:
    call = Played(PUT, ["c1"])
    call.start()
    assert code_of(call.on_deadline()) == Code.UNKNOWN


@pytest.mark.parametrize("code", [Code.UNAVAILABLE, Code.TOO_MANY_SIBLINGS])
def test_put_has_an_unknown_outcome_if_its_first_attempt_gets_no_reply_and_its_retry_fails(
    code: Code,
) -> None:
    """The first coordinator may have minted the put before it was lost (rule known-outcomes)."""
    call = Played(PUT, ["c1", "c2"])
    call.start()
    call.on_failure(maybe_applied=True)
    (answered,) = call.on_reply(PutDone([None], (Failure(0, code, 2, 1),)))
    assert answered == Answer(PutDone([None], (Failure(0, Code.UNKNOWN, 2, 1),)))


def test_unanswered_put_has_unknown_outcome_if_the_second_coordinator_refuses_it() -> None:
    call = Played(PUT, ["c1", "c2"])
    call.start()
    call.on_failure(maybe_applied=True)
    assert code_of(call.on_reply(Refused(Code.FORBIDDEN, "not you"))) == Code.UNKNOWN


def test_put_retried_after_a_lost_connection_returns_the_permanent_error_of_the_retry() -> None:
    call = Played(PUT, ["c1", "c2"])
    call.start()
    call.on_failure(maybe_applied=True)
    refused = PutDone([None], (Failure(0, Code.VALUE_SIZE, 1, 2),))
    assert call.on_reply(refused) == [Answer(refused)]


def test_get_retried_after_a_lost_connection_returns_the_error_of_the_retry() -> None:
    call = Played(GET, ["c1", "c2"])
    call.start()
    call.on_failure(maybe_applied=True)
    failed = GetDone([None], [b""], False, (Failure(0, Code.UNAVAILABLE, 2, 1),))
    assert call.on_reply(failed) == [Answer(failed)]


def test_put_goes_to_next_coordinator_if_the_first_is_silent() -> None:
    call = Played(PUT, ["c1", "c2"])
    call.start()
    assert call.on_silence("c1") == [Sent("c2", PUT_AGAIN)]
    assert call.on_silence("c2") == [], "all coordinators are unresponsive"
    assert call.on_reply(DONE) == [Answer(DONE)]


@pytest.mark.parametrize("end", ["marked", "refused", "lost", "silent", "late"])
def test_client_asks_replicas_to_remember_a_hedged_put_so_its_late_copy_is_deduplicated(
    end: str,
) -> None:
    """Without the mark, the retry could mint a duplicate that an overwrite does not hide."""
    call, marked = Played(PUT, ["c1", "c2"]), PutDone([b"context with mark"])
    call.start()
    call.on_silence("c1")
    assert call.on_reply(DONE, PUT) == [Sent("c1", PUT_AGAIN)]
    out = {
        "marked": lambda: call.on_reply(marked, PUT_AGAIN),
        "refused": lambda: call.on_reply(BUSY, PUT_AGAIN),
        "lost": lambda: call.on_failure(True),
        "silent": lambda: call.on_silence("c1"),
        "late": call.on_deadline,
    }[end]()
    assert out == [Answer(marked if end == "marked" else DONE)]


def test_retried_batch_put_is_protected_from_duplicates_even_if_one_key_has_a_bad_context() -> None:
    failures = (Failure(0, Code.INVALID_CONTEXT, 0, 0),)
    call, marked = (
        Played(THREE, ["c1", "c2"]),
        PutDone([None, b"L+", b"M+"], failures),
    )
    call.start()
    (retry,) = call.on_silence("c1")
    first = PutDone([None, b"L", b"M"], failures)
    (flag,) = call.on_reply(first, THREE)
    assert (flag.coordinator, flag.message.keys) == ("c1", [b"l", b"m"])
    assert flag.message.options.again and retry.message.options.again
    assert call.on_reply(PutDone([b"L+", b"M+"])) == [Answer(marked)]


def test_batch_put_reports_success_for_a_key_stored_by_the_first_attempt_but_refused_on_retry() -> (
    None
):
    first = PutDone([None, b"L", b"M"], (Failure(0, Code.INVALID_CONTEXT, 0, 0),))
    second = PutDone([None, b"M"], (Failure(0, Code.INVALID_CONTEXT, 0, 0),))
    call = Played(THREE, ["c1", "c2"])
    call.start()
    call.on_silence("c1")
    call.on_reply(first, THREE)
    assert call.on_reply(second) == [Answer(first)]


@pytest.mark.parametrize(("pool", "request_"), [(["c1"], PUT), (["c1", "c2"], PUT_AGAIN)])
def test_slow_put_returns_on_its_first_success_if_no_retry_is_still_in_flight(
    pool, request_
) -> None:
    call = Played(PUT, pool)
    call.start()
    call.on_silence("c1")
    assert call.on_reply(DONE, request_) == [Answer(DONE)]


def test_newly_found_coordinator_is_tried_if_the_first_is_silent() -> None:
    call = Played(PUT, ["c1"])
    call.start()
    assert call.on_silence("c1") == []
    call.call.coordinators.use([*call.all, Named("c2")])
    assert call.on_silence("c1") == [Sent("c2", PUT_AGAIN)]


def test_write_is_not_reported_as_invalid_if_an_earlier_attempt_may_have_been_applied() -> None:
    failed = PutDone([None], (Failure(0, Code.BAD_REQUEST, 2, 0),))
    unknown = PutDone([None], (Failure(0, Code.UNKNOWN, 2, 0),))
    for message, reply, end in (
        (EXACT, Refused(Code.BAD_REQUEST, "TTL"), Refused(Code.UNKNOWN, "TTL")),
        (PUT, failed, unknown),
    ):
        call = Played(message, ["c1", "c2"])
        call.start()
        call.on_failure(True)
        assert call.on_reply(reply) == [Answer(end)]


def test_put_whose_retry_failed_still_waits_for_the_slow_first_coordinator() -> None:
    """c2 reaches no quorum, but c1 may only be paused and may still report success."""
    for last, end in ((DONE, DONE), ("late", None)):
        call = Played(PUT, ["c1", "c2"])
        call.start()
        call.on_silence("c1")
        assert call.on_reply(PutDone([None], (Failure(0, Code.UNAVAILABLE, 2, 1),))) == []
        if last == "late":
            out = call.on_deadline()
        else:
            out = call.on_reply(last)
        unknown = PutDone([None], (Failure(0, Code.UNKNOWN, 2, 1),))
        assert out == [Answer(end or unknown)]


@pytest.mark.parametrize("first", [Code.TOO_MANY_SIBLINGS, Code.UNKNOWN])
def test_hedged_put_has_failed_if_both_coordinators_refuse_it(first: Code) -> None:
    def failed(code: Code) -> PutDone:
        return PutDone([None], (Failure(0, code, 2, 0),))

    call = Played(PUT, ["c1", "c2"])
    call.start()
    call.on_silence("c1")
    assert call.on_reply(failed(first), PUT) == []
    assert call.on_reply(failed(Code.TOO_MANY_SIBLINGS), PUT_AGAIN) == [Answer(failed(first))]


def test_permanent_error_of_a_retry_is_returned_without_awaiting_the_first_coordinator() -> None:
    call = Played(PUT, ["c1", "c2"])
    call.start()
    call.on_silence("c1")
    refused = PutDone([None], (Failure(0, Code.VALUE_SIZE, 1, 2),))
    assert call.on_reply(refused) == [Answer(refused)]


def test_overloaded_coordinator_is_retried_while_another_is_silent() -> None:
    call = Played(PUT, ["c1", "c2"])
    call.start()
    assert call.on_silence("c1") == [Sent("c2", PUT_AGAIN)]
    assert call.on_reply(BUSY) == [Sent("c2", PUT_AGAIN, 0.05)]
    assert call.on_reply(BUSY) == [Sent("c2", PUT_AGAIN, 0.1)]


def test_partial_get_answers_are_combined_key_by_key() -> None:
    two = ClientGet([b"k", b"l", b"m"])
    bad = [Failure(i, Code.UNAVAILABLE, 2, 1) for i in range(3)]
    one = GetDone([b"K", None, None], [b"1", b"", b""], False, (bad[1], bad[2]))
    other = GetDone([None, b"L", None], [b"", b"2", b""], False, (bad[0], bad[2]))
    for first, second in ((one, other), (other, one)):
        call = Played(two, ["c1", "c2"])
        call.start()
        call.on_silence("c1")
        assert call.on_reply(first) == []
        (answered,) = call.on_reply(second)
        both = GetDone([b"K", b"L", None], [b"1", b"2", b""], False, (bad[2],))
        assert answered == Answer(both)
    call = Played(two, ["c1", "c2"])
    call.start()
    call.on_silence("c1")
    call.on_reply(one)
    assert call.on_reply(Refused(Code.UNAVAILABLE)) == [Answer(one)]


def last_asked(out: list[Any]) -> Any:
    return next((one.coordinator for one in reversed(out) if isinstance(one, Sent)), None)


POOR = PutDone([None], (Failure(0, Code.UNAVAILABLE, 2, 1),))
_replies = st.sampled_from(
    [DONE, BUSY, POOR, Refused(Code.NOT_READY), Refused(Code.FORBIDDEN)]
    + ["lost", "unsent", "late", "silent"]
)


@given(st.lists(_replies, max_size=20), st.integers(0, 3))
def test_put_that_may_have_been_applied_is_never_reported_as_a_definite_failure(
    events: list[Any], count: int
) -> None:
    call = Played(PUT, [f"c{i}" for i in range(count)])
    out, maybe_applied, ended = call.start(), False, 0
    for event in [*events, "late"]:
        if any(isinstance(one, Answer) for one in out):
            break
        assert sum(isinstance(one, Sent) for one in out) > ended, "no attempt is open"
        if event == "late":
            out += call.on_deadline()
            maybe_applied = True
        elif event == "silent":
            out += call.on_silence(last_asked(out))
        elif event in ("lost", "unsent"):
            ended += 1
            maybe_applied = maybe_applied or event == "lost"
            out += call.on_failure(event == "lost")
        else:
            ended += 1
            out += call.on_reply(event)
    answers = [one.reply for one in out if isinstance(one, Answer)]
    assert len(answers) == 1
    is_open = sum(isinstance(one, Sent) for one in out) > ended
    if (maybe_applied or is_open) and answers[0] != DONE:
        failure = answers[0] if isinstance(answers[0], Refused) else answers[0].failures[0]
        assert failure.code == Code.UNKNOWN
    assert BUSY in events or sum(isinstance(one, Sent) for one in out) <= ROUNDS * max(count, 1)


THREE = ClientPut([b"k", b"l", b"m"], [b"v"] * 3, [b"read"] * 3, [b"1", b"2", b"3"], [0] * 3)
UNAVAILABLE = Failure(0, Code.UNAVAILABLE, 2, 1)


def test_unavailable_keys_alone_are_retried_at_another_coordinator() -> None:
    """The first coordinator may be cut off from nodes that the second one can reach."""
    call = Played(THREE, ["c1", "c2", "c3"])
    call.start()
    siblings = Failure(0, Code.TOO_MANY_SIBLINGS, 1, 2)
    poor = PutDone([None, b"L", None], (siblings, UNAVAILABLE._replace(index=2)))
    only_m = ClientPut([b"m"], [b"v"], [b"read"], [b"3"], [0])
    assert call.on_reply(poor) == [Sent("c2", only_m)]
    assert call.on_reply(PutDone([b"M"])) == [Answer(PutDone([None, b"L", b"M"], (siblings,)))]


def test_unavailable_request_is_tried_at_only_two_coordinators() -> None:
    for message, poor in (
        (PUT, PutDone([None], (UNAVAILABLE,))),
        (GET, GetDone([None], [b""], False, (UNAVAILABLE,))),
    ):
        call = Played(message, ["c1", "c2", "c3"])
        call.start()
        assert call.on_reply(poor) == [Sent("c2", message)]
        assert call.on_reply(poor) == [Answer(poor)]


def test_put_that_fails_as_unavailable_is_not_retried_at_a_coordinator_already_tried() -> None:
    call = Played(PUT, ["c1", "c2"])
    call.start()
    call.on_reply(BUSY)
    assert call.on_reply(POOR) == [Answer(POOR)]


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("again", [False, True])
def test_retried_batch_get_reports_per_key_whether_the_read_quorum_was_degraded(
    strict: bool, again: bool
) -> None:
    missing = [UNAVAILABLE._replace(index=row) for row in range(2)]
    for rows, is_degraded in ((2, again), (1, [0] if again and strict else again)):
        is_flagged = rows == 1 and not strict
        call = Played(ClientGet([b"k", b"l"], RequestOptions(0, strict)), ["c1", "c2"])
        call.start()
        states, macs = ([None, b"L"], [b"", b"2"]) if rows == 1 else ([None] * 2, [b""] * 2)
        call.on_reply(GetDone(states, macs, [1] if is_flagged else False, tuple(missing[:rows])))
        asked = rows if strict else 2  # a degraded read is repeated too
        out = call.on_reply(GetDone([b"K", b"L"][:asked], [b"1", b"2"][:asked], again))
        assert out == [Answer(GetDone([b"K", b"L"], [b"1", b"2"], is_degraded))]


def test_third_coordinator_is_tried_if_one_is_silent_and_one_fails() -> None:
    """The unresponsive coordinator may be dead or may still succeed. The best answer wins."""
    call = Played(PUT, ["c1", "c2", "c3", "c4"])
    call.start()
    assert call.on_silence("c1") == [Sent("c2", PUT_AGAIN)]
    assert call.on_reply(POOR) == [Sent("c3", PUT_AGAIN)]
    assert call.on_reply(POOR) == [], "no fourth coordinator is tried"
    assert call.on_reply(DONE) == [Answer(DONE)]


@pytest.mark.parametrize("last", ["lost", "silent", "late", "unreadable"])
def test_unanswered_retry_ends_a_put_with_unknown_outcome_and_a_get_as_unavailable(
    last: str,
) -> None:
    siblings = Failure(0, Code.TOO_MANY_SIBLINGS, 1, 2)
    found = GetDone([None, None], [b"", b""], False, (siblings, UNAVAILABLE._replace(index=1)))
    stored = PutDone([None, None, b"M"], found.failures)
    for message, poor in ((ClientGet([b"k", b"l"]), found), (THREE, stored)):
        call = Played(message, ["c1", "c2", "c3"])
        call.start()
        call.on_reply(poor)
        (answered,) = {
            "lost": lambda one: one.on_failure(True),
            "silent": lambda one: one.on_silence("c2"),
            "late": lambda one: one.on_deadline(),
            "unreadable": lambda one: one.on_reply(Refused(Code.UNKNOWN, "what?")),
        }[last](call)
        codes = [failure.code for failure in answered.reply.failures]
        end = Code.UNKNOWN if message is THREE else Code.UNAVAILABLE
        assert codes == [Code.TOO_MANY_SIBLINGS, end]


def test_put_that_fails_as_unavailable_and_then_as_overloaded_reports_the_overload() -> None:
    siblings = Failure(0, Code.TOO_MANY_SIBLINGS, 1, 2)
    call = Played(THREE, ["c1", "c2", "c3"], timeout_s=0.04)
    call.start()
    call.on_reply(PutDone([None, b"L", None], (siblings, UNAVAILABLE._replace(index=2))))
    busy = Failure(2, Code.OVERLOADED, 2, 1, "busy")
    assert call.on_reply(BUSY) == [Answer(PutDone([None, b"L", None], (siblings, busy)))]


@pytest.mark.parametrize("code", [Code.NOT_READY, Code.EXPIRED, Code.BAD_REQUEST, None])
def test_put_is_retried_at_a_third_coordinator_if_the_second_is_unreachable_or_rejects_it(
    code: Code | None,
) -> None:
    call = Played(PUT, ["c1", "c2", "c3"])
    call.start()
    call.on_reply(POOR)
    for answer in (Sent("c3", PUT), Answer(POOR)):
        out = call.on_failure(False) if code is None else call.on_reply(Refused(code, "no"))
        assert out == [answer]


_codes = st.sampled_from(
    [None, Code.UNAVAILABLE, Code.UNKNOWN, Code.TOO_MANY_SIBLINGS, Code.OVERLOADED]
)
_turns = st.one_of(
    st.sampled_from(["lost", "unsent", "late", "silent", "busy"]),
    st.tuples(_codes, _codes, _codes),
)


@pytest.mark.extended
@given(st.lists(_turns, max_size=12), st.integers(1, 4), st.randoms(), st.booleans())
def test_batch_put_never_reports_a_definite_failure_for_a_key_that_it_may_have_written(
    turns: list[Any], count: int, chance: Any, is_update: bool
) -> None:
    """In any order of answers, each key's result agrees with what the coordinators did."""
    call = Played(THREE, [f"c{i}" for i in range(count)], DefaultTimeout(2), is_update)
    keys, stored, perhaps = list(THREE.keys), set(), set()

    def judge(answers):
        working = {key for attempt in call.pending for key in attempt.message.keys}
        for answer in [one for one in answers if isinstance(one, Answer)]:
            _judge(answer, keys, stored, perhaps | working)
        call.partial.clear()

    call.start()
    for turn in turns:
        if call.call.is_answered:
            break
        attempt = chance.choice(call.pending)
        sent = attempt.message.keys
        if turn == "late":
            out = call.on_deadline()
        elif turn == "silent":
            out = call.on_silence(call.pending[-1].coordinator)
        elif turn in ("lost", "unsent"):
            perhaps.update(sent if turn == "lost" else ())
            out = call.on_failure(turn == "lost", attempt)
        elif turn == "busy":
            out = call.on_reply(BUSY, attempt)
        else:
            codes = dict(zip(keys, turn, strict=True))
            stored.update(key for key in sent if codes[key] is None)
            perhaps.update(key for key in sent if codes[key] == Code.UNKNOWN)
            out = call.on_reply(_answer_to(sent, codes), attempt)
        judge(out + call.partial)


def _answer_to(keys: Any, codes: dict[bytes, Any]) -> PutDone:
    failures = [Failure(i, codes[k], 2, 1) for i, k in enumerate(keys) if codes[k] is not None]
    return PutDone([k.upper() if codes[k] is None else None for k in keys], tuple(failures))


def _judge(answer: Any, keys: list[bytes], stored: set[bytes], perhaps: set[bytes]) -> None:
    if isinstance(reply := answer.reply, Refused):
        assert (
            len(answer.open_rows) == len(keys)
            or reply.code == Code.UNKNOWN
            or not (stored | perhaps)
        )
        return
    codes = {failure.index: failure.code for failure in reply.failures}
    for row, key in enumerate(keys):
        if row not in codes:
            assert key in stored
            assert reply.contexts[row] == key.upper()
        elif codes[row] != Code.UNKNOWN and row not in answer.open_rows:
            assert key not in stored | perhaps


# ---- exact keys

AGAIN = replace(EXACT, again=True)
WRITTEN = ExactDone([Outcome.DONE], [5], [None], [0])
NOT_MET = ExactDone([Outcome.REFUSED], [4], [b"there"], [0])


def test_possibly_applied_linearizable_write_is_resent_with_the_retry_flag() -> None:
    call = Played(EXACT, ["c1", "c2", "c3"])
    assert call.start() == [Sent("c1", EXACT)]
    assert call.on_failure(maybe_applied=False) == [Sent("c2", EXACT)]
    assert call.on_failure(maybe_applied=True) == [Sent("c3", AGAIN)]
    assert call.on_reply(WRITTEN, AGAIN) == [Answer(WRITTEN)]


def test_client_waits_for_a_retry_in_flight_before_reporting_a_failed_conditional_write() -> None:
    """c2 may still apply the write after c1 has found that its condition does not hold."""
    call = Played(EXACT, ["c1", "c2"])
    call.start()
    assert call.on_silence("c1") == [Sent("c2", AGAIN)]
    assert call.on_reply(NOT_MET, EXACT) == []
    assert call.on_reply(WRITTEN, AGAIN) == [Answer(WRITTEN)]


def test_conditional_write_has_unknown_outcome_if_one_attempt_is_rejected_and_one_times_out() -> (
    None
):
    call = Played(EXACT, ["c1", "c2"])
    call.start()
    call.on_silence("c1")
    call.on_reply(NOT_MET, EXACT)
    (answered,) = call.on_deadline()
    assert [failure.code for failure in answered.reply.failures] == [Code.UNKNOWN]


def test_failed_conditional_write_is_reported_at_once_if_no_retry_can_still_apply_it() -> None:
    call = Played(EXACT, ["c1", "c2"])
    call.start()
    call.on_silence("c1")
    assert call.on_reply(NOT_MET, AGAIN) == [Answer(NOT_MET)]
    for reachable in (["c1"], ["c1", "c2"]):
        call = Played(EXACT, reachable)
        call.start()
        if reachable == ["c1"]:
            assert call.on_silence("c1") == [], "there is no other coordinator"
        assert call.on_reply(NOT_MET, EXACT) == [Answer(NOT_MET)]


def test_unavailable_linearizable_key_is_retried_at_another_coordinator() -> None:
    two = ClientExact(
        *[column * 2 for column in (EXACT.keys, EXACT.kinds, EXACT.values)],
        [0, 0],
        [0, 0],
        [b"i" * 16, b"j" * 16],
    )
    away = ExactDone([0, 0], [5, 0], [None] * 2, [0, 0], 7, (Failure(1, Code.UNAVAILABLE, 2, 1),))
    call = Played(two, ["c1", "c2"])
    call.start()
    assert call.on_reply(away, two) == [Sent("c2", replace(EXACT, ids=[b"j" * 16]))]
    both = ExactDone([0, 0], [5, 5], [None] * 2, [0, 0], 7)
    assert call.on_reply(WRITTEN, EXACT) == [Answer(both)]


def test_merging_the_replies_to_a_retried_request_keeps_the_latest_server_timestamp() -> None:
    """With the earlier clock, the client's next operation ids might be refused as too old."""
    away = ExactDone([0], [0], [None], [0], 7, (Failure(0, Code.UNAVAILABLE, 2, 1),))
    for clock, latest in ((5, 7), (9, 9)):
        call = Played(EXACT, ["c1", "c2"])
        call.start()
        assert call.on_reply(away, EXACT) == [Sent("c2", EXACT)]
        done = replace(WRITTEN, clock=clock)
        assert call.on_reply(done, EXACT) == [Answer(replace(done, clock=latest))]


def test_hedged_put_is_flagged_at_its_first_coordinator_if_the_hedge_is_lost() -> None:
    call = Played(PUT, ["c1", "c2"])
    call.start()
    first = call.pending[0]
    call.on_silence("c1")
    call.on_failure(maybe_applied=True)
    out = call.on_reply(PutDone([b"unmarked"]), first)
    for _ in range(50):
        out = out or call.wake(call.all)
    assert out == [Sent("c1", PUT_AGAIN)]
    assert call.on_reply(PutDone([b"marked"]), call.pending[-1])[-1].reply.contexts == [b"marked"]


def test_put_without_a_quorum_is_tried_at_only_two_coordinators() -> None:
    call = Played(PUT, ["c1", "c2", "c3", "c4", "c5"])
    short = PutDone([None], (Failure(0, Code.UNKNOWN, 2, 1),))
    call.start()
    assert call.on_reply(short) == [Sent("c2", PUT_AGAIN)]
    assert isinstance(call.on_reply(short)[-1], Answer)


def test_resent_put_that_is_refused_as_bad_is_not_sent_again_with_fewer_options() -> None:
    call = Played(PUT, ["c1", "c2", "c3"])
    call.start()
    assert call.on_failure(maybe_applied=True) == [Sent("c2", PUT_AGAIN)]
    assert code_of(call.on_reply(Refused(Code.BAD_REQUEST, "too many keys"))) == Code.UNKNOWN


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
    call = Played(GET, ["c1", "c2", "c3"])
    call.start()
    assert call.on_reply(DEGRADED, GET) == [Sent("c2", GET)]
    assert call.on_reply(second, GET) == [Answer(expected)]


@pytest.mark.parametrize(
    "second", [DONE, BUSY, PutDone([None], (Failure(0, Code.UNAVAILABLE, 2, 0),))]
)
def test_put_with_too_few_copies_is_resent_once_and_stays_unknown_if_that_fails(second):
    call = Played(PUT, ["c1", "c2", "c3"], timeout_s=0.04)
    call.start()
    unknown = PutDone([None], (Failure(0, Code.UNKNOWN, 2, 1),))
    assert call.on_reply(unknown, PUT) == [Sent("c2", PUT_AGAIN)]
    (answered,) = call.on_reply(second, PUT_AGAIN)
    assert [one.code for one in answered.reply.failures] == [Code.UNKNOWN] * (second != DONE)


# ---- all reasons


def until_sent(call, heard):
    while not (out := call.wake(heard)):
        pass
    return out


LOST = Refused(Code.UNKNOWN, "lost")
CAUSES = {
    Reason.LATE: lambda call: until_sent(call, ["c2"]),
    Reason.OVERDUE: lambda call: until_sent(call, ["c1", "c2"]),
    Reason.SILENT: lambda call: until_sent(call, []),
    Reason.FAILOVER: lambda call: call.on_failure(True),
    Reason.TOO_FEW_OWNERS: lambda call: call.on_reply(POOR),
    Reason.OVERLOAD: lambda call: call.on_reply(_answer_to([b"k"], {b"k": Code.OVERLOADED})),
    Reason.UPDATE: lambda call: call.on_reply(LOST),
}


@pytest.mark.parametrize("reason", [one for one in Reason if one is not Reason.FLAG])
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_put_is_resent_with_its_id_unless_it_is_cancelled(reason, is_cancelled):
    call = Played(PUT, ["c1", "c2"], is_update=reason is Reason.UPDATE)
    call.start()
    call.cancelled = {0} if is_cancelled else set()
    (effect,) = CAUSES[reason](call)
    if is_cancelled:
        assert isinstance(effect, Answer)
    else:
        assert call.pending[-1].reason is reason and effect.message.put_ids == PUT.put_ids


def test_put_is_flagged_if_its_hedge_was_lost_even_beside_a_key_that_has_failed():
    call = Played(THREE, ["c1", "c2"])
    call.start()
    call.on_silence("c1")
    call.on_failure(True)
    (flag,) = call.on_reply(PutDone([None, b"L", b"M"], (UNAVAILABLE,)), THREE)
    assert flag.coordinator == "c1" and flag.message.options.again
    assert flag.message.keys == [b"l", b"m"]


@pytest.mark.parametrize("was_lost, least_s, most_s", [(False, 10, 13), (True, 1.5, 2)])
def test_overload_extends_the_default_timeout_only_of_a_put_that_was_not_applied(
    was_lost, least_s, most_s
):
    call = Played(PUT, ["c1", "c2"], DefaultTimeout(2))
    call.start()
    out = call.on_failure(was_lost)
    while isinstance(out[0], Sent):
        out = call.on_reply(BUSY)
    assert least_s < call.now < most_s
    assert code_of(out) == (Code.UNKNOWN if was_lost else Code.OVERLOADED)


@pytest.mark.parametrize("timeout_s, tries", [(DefaultTimeout(2), 5), (2.0, 1)])
@pytest.mark.parametrize("message, again", [(PUT, PUT_AGAIN), (EXACT, AGAIN)])
def test_update_is_resent_after_the_default_timeout_but_not_after_a_chosen_one(
    timeout_s, tries, message, again
):
    call = Played(message, ["c1"], timeout_s, is_update=True)
    call.start()
    for _ in range(tries - 1):
        assert call.on_deadline()[0].message == again
    assert code_of(call.on_deadline()) == Code.UNKNOWN


def test_update_that_was_dated_too_early_is_not_resent():
    """The nodes would recognise the retry, and keep the date."""
    call = Played(PUT, ["c1", "c2"], is_update=True)
    call.start()
    (answer,) = call.on_reply(replace(DONE, ages_ms=[60_000]))
    assert [one.code for one in answer.reply.failures] == [Code.UNKNOWN]


@pytest.mark.parametrize(
    "timeout_s, answer_s, keys, overdue_s",
    [(1.5, 0.001, 0, 0.5), (60, 0.001, 0, 1), (8, 0.001, 1000, 2), (8, 0.3, 0, 2.4)],
)
def test_request_is_overdue_in_time_for_a_second_coordinator_unless_load_explains_the_wait(
    timeout_s, answer_s, keys, overdue_s
):
    call = Played(GET, ["c1", "c2"], timeout_s)
    for one in call.all:
        call.call.coordinators.on_answers(one, 20, answer_s, answer_s, 0)
    call.call.coordinators.load["c1"] = keys
    call.start()
    assert until_sent(call, call.all) == [Sent("c2", GET)]
    assert overdue_s <= call.now < overdue_s + 0.45  # after the next ping


def test_update_of_unknown_outcome_does_not_wait_long_for_an_overloaded_key_beside_it():
    """Nodes would have forgotten its id."""
    call = Played(THREE, ["c1"], DefaultTimeout(2), is_update=True)
    call.start()
    codes = {b"k": Code.UNKNOWN, b"l": Code.OVERLOADED, b"m": None}
    while (attempt := call.pending[-1]).reason is not Reason.UPDATE:
        call.call.timeouts.on_answer(call.now)  # of other calls
        call.on_reply(_answer_to(attempt.message.keys, codes))
    assert call.now < 2.1


@pytest.mark.parametrize("timeout_s", [0.01, 0.05, 2])
def test_second_coordinator_is_asked_at_once_if_the_first_is_overloaded(timeout_s):
    call = Played(PUT, ["c1", "c2"], timeout_s)
    call.start()
    assert call.on_reply(BUSY) == [Sent("c2", PUT)]


def test_each_further_hung_coordinator_costs_only_one_ping():
    call = Played(PUT, ["c1", "c2", "c3"])
    call.start()
    first, second = (until_sent(call, []) and call.now for _ in range(2))
    assert second - first == pytest.approx(0.2)
