"""Tests of how a coordinator routes requests for exact keys and evaluates the answers."""

from dataclasses import replace
from typing import Any

import pytest

from dynamo_ray.core.coordination.coordinator import ToClient, ToNode
from dynamo_ray.core.coordination.exact_requests import PAUSE_S, ExactRequests
from dynamo_ray.core.lateness import FIRST_LATE_S
from dynamo_ray.core.membership.ring import claim, partition_of
from dynamo_ray.core.messages.effects import ExchangeViews
from dynamo_ray.core.messages.exact import (
    ClientExact,
    ExactDone,
    FetchedExact,
    Kind,
    Operate,
    Outcome,
)
from dynamo_ray.core.messages.messages import Code, Failure, Refused
from tests.core.coordination.coordinators import never_heard
from tests.core.coordination.routes import MEMBERS, ROUTING, keys_of_different_routes

KEY = b"k"
PARTITION = partition_of(KEY, 16)
A, B, C = ROUTING.ring.owners(PARTITION)
EPOCH = ROUTING.ring.epoch_of(PARTITION)
WALL = 1_000
DONE = ExactDone([Outcome.DONE], [5], [None], [0], 7)
REFUSED = ExactDone([Outcome.REFUSED], [4], [b"there"], [0], 7)
CLOSED = Refused(Code.NOT_READY, "the partition is about to change hands")
ELSEWHERE = Refused(Code.OTHER_EPOCH, "")


def failed(code: Code, *details: Any) -> ExactDone:
    """Return an owner's answer in which the only key failed with `code`."""
    return ExactDone([0], [0], [None], [0], 7, [Failure(0, code, *(details or (2, 1)))])


def put_of(*keys: bytes, kind: Kind = Kind.PUT, again: bool = False) -> ClientExact:
    n = len(keys)
    values = [b"v" if kind == Kind.PUT else None] * n
    ids = [b"" if kind == Kind.GET else bytes([at]) * 16 for at in range(n)]
    return ClientExact(keys, [kind] * n, values, [0] * n, [0] * n, ids, again=again)


PUT, GET = put_of(KEY), put_of(KEY, kind=Kind.GET)


def operate(message: ClientExact = PUT, again: bool = False) -> Operate:
    columns = message.kinds, message.values, message.conditions, message.ttls_ms, message.ids
    partitions = [partition_of(key, 16) for key in message.keys]
    return Operate(list(message.keys), partitions, *columns, again=again)


class Coordinating:
    """A coordinator that received one exact request at time 0, with a timeout of 1 s."""

    def __init__(self, message: ClientExact = PUT, **limits: int) -> None:
        settings = replace(ROUTING.settings, limits=replace(ROUTING.settings.limits, **limits))
        self.requests = ExactRequests(replace(ROUTING, settings=settings))
        self.begun = self.requests.on_request("client", message, 1.0, 0.0, WALL)

    def reply(self, call: int, message: Any, now: float = 0.1) -> list[Any]:
        return self.requests.on_reply(call, message, now, WALL)


def to_node(node: bytes, call: int, again: bool, at: float = 0.1, message: Any = PUT) -> ToNode:
    """Return the call expected at time `at`, whose timeout reserves 0.2 s for the answer."""
    return ToNode(node, call, operate(message, again), pytest.approx(0.8 - at), EPOCH)


def to_client(**columns: Any) -> list[ToClient]:
    given: dict[str, Any] = {"outcomes": [0], "versions": [0], "values": [None], "left_ms": [0]}
    return [ToClient("client", ExactDone(**{**given, "clock": 0, "failures": (), **columns}))]


def test_linearizable_write_is_answered_by_its_first_owner() -> None:
    at = Coordinating()
    assert at.begun == [to_node(A, 1, again=False, at=0)]
    assert at.requests.in_flight == 1
    assert at.reply(1, DONE) == to_client(versions=[5], clock=7)
    assert at.requests.in_flight == 0 and at.reply(1, DONE) == []


def test_unmet_write_condition_is_returned_at_once_if_the_write_was_never_retried() -> None:
    at = Coordinating()
    expected = to_client(outcomes=[Outcome.REFUSED], versions=[4], values=[b"there"], clock=7)
    assert at.reply(1, REFUSED) == expected


@pytest.mark.parametrize("reply", [CLOSED, Refused(Code.OVERLOADED, ""), failed(Code.UNAVAILABLE)])
def test_linearizable_write_moves_to_next_owner_if_first_did_not_start_it(reply: Any) -> None:
    at = Coordinating()
    assert at.reply(1, reply) == [to_node(B, 2, again=False)]
    at = Coordinating()
    assert at.requests.on_failure(1, False, 0.1, WALL) == [to_node(B, 2, again=False)]


def test_linearizable_write_with_an_unknown_outcome_goes_to_the_next_owner_flagged_as_a_retry() -> (
    None
):
    at = Coordinating()
    assert at.requests.on_failure(1, True, 0.1, WALL) == [to_node(B, 2, again=True)]
    at = Coordinating()
    assert at.reply(1, failed(Code.UNKNOWN)) == [to_node(B, 2, again=True)]


def test_failed_conditional_write_is_not_reported_while_a_retry_is_in_flight() -> None:
    """A's refusal is not final, because the retry at B may still apply the write."""
    at = Coordinating()
    asked = at.requests.on_suspected(frozenset([A]), frozenset([A]), 0.1, WALL)
    assert asked == [to_node(B, 2, again=True)]
    assert at.reply(1, REFUSED) == []
    assert at.reply(2, DONE) == to_client(versions=[5], clock=7)


def test_linearizable_write_accepts_a_success_reply_from_the_original_owner_after_failover() -> (
    None
):
    at = Coordinating()
    at.requests.on_suspected(frozenset([A]), frozenset([A]), 0.1, WALL)
    assert at.reply(1, DONE) == to_client(versions=[5], clock=7)
    assert at.reply(2, REFUSED) == []


def test_conditional_write_that_failed_over_returns_the_condition_failure_from_the_next_owner() -> (
    None
):
    at = Coordinating()
    at.requests.on_failure(1, True, 0.1, WALL)
    expected = to_client(outcomes=[Outcome.REFUSED], versions=[4], values=[b"there"], clock=7)
    assert at.reply(2, REFUSED) == expected


def test_failed_conditional_write_is_reported_once_no_retry_is_in_flight() -> None:
    at = Coordinating()
    at.requests.on_suspected(frozenset([A]), frozenset([A]), 0.1, WALL)
    assert at.reply(2, CLOSED) == [to_node(C, 3, again=True)]
    at.reply(3, CLOSED)  # only the attempt at A is still open
    expected = to_client(outcomes=[Outcome.REFUSED], versions=[4], values=[b"there"], clock=7)
    assert at.reply(1, REFUSED) == expected


def test_retry_flag_of_the_client_is_passed_on_to_the_owner() -> None:
    at = Coordinating(put_of(KEY, again=True))
    assert at.begun == [to_node(A, 1, again=True, at=0)]


def test_linearizable_write_goes_to_the_new_owner_after_view_exchange() -> None:
    at = Coordinating()
    assert at.reply(1, ELSEWHERE) == [ExchangeViews(A)]
    left = claim([member for member in MEMBERS if member.node != A], 16)
    at.requests.on_ring(left, 0.1, WALL)
    (asked,) = at.requests.on_exchanged(A, 0.1, WALL)
    assert (asked.node, asked.epoch) == (left.owners(PARTITION)[0], left.epoch_of(PARTITION))
    assert asked.message.again is False


def test_next_owner_is_tried_if_the_first_still_disagrees_on_the_ring_after_gossip() -> None:
    at = Coordinating()
    at.reply(1, ELSEWHERE)
    assert at.requests.on_exchanged(A, 0.1, WALL) == [to_node(A, 2, again=False)]
    assert at.reply(2, ELSEWHERE) == [to_node(B, 3, again=False)]


def test_retry_backoff_grows_each_time_all_owners_have_refused_a_request() -> None:
    at = Coordinating()
    for pause_s, first in ((PAUSE_S, 1), (2 * PAUSE_S, 4)):
        for call in range(first, first + 3):
            assert at.requests.wakes_at() != pytest.approx(0.1 + pause_s)
            at.reply(call, CLOSED)
        assert at.requests.wakes_at() == pytest.approx(0.1 + pause_s)
        assert at.requests.on_wake(0.1, WALL, never_heard) == []
        assert at.requests.on_wake(0.2, WALL, never_heard) == [
            to_node(A, first + 3, again=False, at=0.2)
        ]


def test_linearizable_write_without_a_majority_is_unavailable_at_once() -> None:
    at = Coordinating()
    at.reply(1, failed(Code.UNAVAILABLE, 2, 1))
    at.reply(2, failed(Code.UNAVAILABLE, 2, 0))
    expected = to_client(clock=7, failures=(Failure(0, Code.UNAVAILABLE, 2, 1),))
    assert at.requests.on_failure(3, False, 0.1, WALL) == expected
    at = Coordinating()
    all_owners = frozenset([A, B, C])
    at.requests.on_suspected(all_owners, frozenset(), 0.1, WALL)
    expected = to_client(failures=(Failure(0, Code.UNAVAILABLE, 2, 0),))
    assert at.requests.on_request("client", PUT, 1.0, 0.0, WALL) == expected


def test_linearizable_write_that_may_have_been_applied_reports_an_unknown_outcome_on_timeout() -> (
    None
):
    at = Coordinating()
    at.requests.on_failure(1, True, 0.1, WALL)
    for call in (2, 3):
        out = at.reply(call, failed(Code.UNAVAILABLE))
        assert not any(isinstance(effect, ToClient) for effect in out)
    assert at.requests.in_flight == 1
    expected = to_client(clock=7, failures=(Failure(0, Code.UNKNOWN, 2, 0),))
    assert at.requests.on_tick(1.0, WALL) == expected
    assert at.requests.in_flight == 0 and at.requests.wakes_at() is None


def test_timed_out_write_reports_unknown_outcome_if_it_may_have_started_and_else_unavailable() -> (
    None
):
    at = Coordinating()
    assert at.requests.on_tick(0.9, WALL) == []
    unknown = to_client(failures=(Failure(0, Code.UNKNOWN, 2, 0),))
    assert at.requests.on_tick(1.0, WALL) == unknown
    at = Coordinating()
    at.reply(1, ELSEWHERE)
    (answer,) = at.requests.on_tick(1.0, WALL)
    assert [failure.code for failure in answer.message.failures] == [Code.UNAVAILABLE]


def test_linearizable_write_is_not_retried_near_its_deadline() -> None:
    """A retry would probably time out and turn a definite failure into an unknown outcome."""
    at = Coordinating()
    (answer,) = at.reply(1, CLOSED, now=0.85)
    assert answer.message.failures == (Failure(0, Code.NOT_READY, 0, 0, CLOSED.text),)


def test_write_with_an_expired_id_fails_definitely_unless_an_earlier_attempt_may_have_applied() -> (
    None
):
    at = Coordinating()
    (answer,) = at.reply(1, failed(Code.EXPIRED, 0, 0))
    assert answer.message.failures == (Failure(0, Code.EXPIRED, 0, 0),)
    at = Coordinating()
    at.requests.on_failure(1, True, 0.1, WALL)
    (answer,) = at.reply(2, failed(Code.EXPIRED, 0, 0))
    assert answer.message.failures == (Failure(0, Code.UNKNOWN, 0, 0),)
    at = Coordinating(put_of(KEY, again=True))
    (answer,) = at.reply(1, failed(Code.EXPIRED, 0, 0))
    assert answer.message.failures == (Failure(0, Code.UNKNOWN, 0, 0),)


@pytest.mark.parametrize(
    ("again", "second", "codes"),
    [
        (False, failed(Code.EXPIRED, 0, 0), [Code.EXPIRED]),
        (False, DONE, []),
        (True, failed(Code.EXPIRED, 0, 0), [Code.UNKNOWN]),
    ],
)
def test_expired_id_from_a_late_owner_leaves_the_outcome_to_the_next(again, second, codes) -> None:
    at = Coordinating(put_of(KEY, again=again))
    at.requests.on_suspected(frozenset([A]), frozenset([A]), 0.1, WALL)
    assert at.reply(1, failed(Code.EXPIRED, 0, 0)) == []
    (answer,) = at.reply(2, second)
    assert [failure.code for failure in answer.message.failures] == codes


def test_write_is_not_reported_as_bad_while_another_owner_may_have_applied_it() -> None:
    at = Coordinating()
    at.reply(1, Refused(Code.UNKNOWN, "no majority has voted in time"))
    effects = at.reply(2, Refused(Code.BAD_REQUEST, "not a request to a storage node"))
    assert [type(one) for one in effects] == [ToNode]


def test_linearizable_batch_is_split_by_owner_and_answered_together() -> None:
    x, y = keys_of_different_routes(2)
    at = Coordinating(put_of(x, y, x))
    first, second = at.begun
    assert [call.message.keys for call in at.begun] == [[x, x], [y]]
    assert first.message.ids == [bytes([0]) * 16, bytes([2]) * 16]
    assert at.reply(second.call, ExactDone([0], [2], [None], [0], 9)) == []
    end = ExactDone([Outcome.DONE, Outcome.REFUSED], [1, 3], [None, b"x"], [0, 50], 8)
    (answer,) = at.reply(first.call, end)
    both = ExactDone([0, 0, Outcome.REFUSED], [1, 2, 3], [None, None, b"x"], [0, 0, 50], 9)
    assert answer == ToClient("client", both)


def test_only_unfinished_keys_of_a_linearizable_batch_are_retried() -> None:
    at = Coordinating(put_of(KEY, KEY))
    reply = ExactDone([0, 0], [4, 0], [None] * 2, [0, 0], 7, [Failure(1, Code.UNKNOWN, 2, 1)])
    (asked,) = at.reply(1, reply)
    assert (asked.message.ids, asked.message.again) == ([bytes([1]) * 16], True)
    assert at.reply(2, DONE) == to_client(
        outcomes=[0, 0], versions=[4, 5], values=[None] * 2, left_ms=[0, 0], clock=7
    )


def test_key_or_value_of_invalid_size_does_not_fail_the_rest_of_its_batch() -> None:
    message = replace(put_of(b"", KEY, KEY), values=[b"v", b"w" * 11, b"v"])
    at = Coordinating(message)
    (asked,) = at.begun
    assert asked.message.ids == [bytes([2]) * 16]
    (answer,) = at.reply(1, DONE)
    assert answer.message.failures == (
        Failure(0, Code.KEY_SIZE, 8, 0),
        Failure(1, Code.VALUE_SIZE, 10, 11),
    )
    assert Coordinating(put_of()).begun == [ToClient("client", ExactDone([], [], [], [], 0, ()))]


def test_linearizable_request_past_deadline_or_over_limits_is_refused() -> None:
    at = Coordinating(in_flight=1, batch_keys=2, batch_bytes=3)
    codes = [
        at.requests.on_request("other", message, expires, 0.5, WALL)[0].message.code
        for message, expires in (
            (PUT, 0.5),
            (PUT, 1.0),
            (put_of(KEY, KEY, KEY), 1.0),
            (replace(put_of(KEY, KEY), values=[b"12", b"34"]), 1.0),
        )
    ]
    assert codes == [Code.EXPIRED, Code.OVERLOADED, Code.BAD_REQUEST, Code.BAD_REQUEST]


def with_get_at_proposer() -> Coordinating:
    """Return a coordinator whose quorum read has failed, so that call 4 asks the first owner."""
    at = Coordinating(GET)
    (sent,) = [one for call in (1, 2, 3) for one in at.reply(call, FetchedExact([None], [0]))]
    assert (sent.node, sent.call, type(sent.message)) == (A, 4, Operate)
    return at


def test_lost_linearizable_get_is_retried_and_never_has_unknown_outcome() -> None:
    at = with_get_at_proposer()
    assert at.requests.on_failure(4, True, 0.1, WALL)[0].node == B
    at.reply(5, failed(Code.UNAVAILABLE))
    (answer,) = at.reply(6, failed(Code.UNAVAILABLE))
    assert answer.message.failures == (Failure(0, Code.UNAVAILABLE, 2, 1),)


def test_oversized_reply_fails_a_read_but_a_write_is_retried_to_learn_its_outcome() -> None:
    long = Refused(Code.TOO_LONG, "")
    assert Coordinating().reply(1, long) == [to_node(B, 2, again=True)]
    (answer,) = with_get_at_proposer().reply(4, long)
    assert answer.message.failures == (Failure(0, Code.TOO_LONG, 0, 0),)


def test_reply_to_failed_conditional_writes_omits_the_current_values_if_too_large() -> None:
    held = [b"there", b"there"]
    for most, values in ((10, held), (9, [None, None])):
        at = Coordinating(replace(put_of(KEY, KEY), values=[b"v", b"v"]), batch_bytes=most)
        (answer,) = at.reply(1, ExactDone([Outcome.REFUSED] * 2, [4, 4], held, [0, 0]))
        assert (answer.message.versions, answer.message.values) == ([4, 4], values)


LATE_S = FIRST_LATE_S + 0.001


def test_write_is_hedged_as_a_possible_duplicate_if_its_owner_is_late_and_silent() -> None:
    at = Coordinating()
    at.requests.hedging.lateness.on_delay(A, -1.0, -0.5)
    assert at.requests.on_wake(LATE_S, WALL, never_heard) == [to_node(B, 2, True, LATE_S)]
    assert at.reply(1, REFUSED, LATE_S) == [], "the condition may still hold at the second owner"
    assert at.reply(2, DONE, LATE_S) == to_client(outcomes=[Outcome.DONE], versions=[5], clock=7)
    (later,) = at.requests.on_request("client", PUT, 1.0, LATE_S, WALL)
    assert later.node == B and not later.message.again


def test_second_owner_is_still_timed_after_an_answer_of_the_first_that_is_not_final() -> None:
    at = Coordinating()
    at.requests.on_wake(LATE_S, WALL, never_heard)
    at.reply(1, REFUSED, LATE_S)
    (third,) = at.requests.on_wake(at.requests.wakes_at(), WALL, never_heard)
    assert third.node == C


def test_write_is_not_hedged_while_its_owner_answers_other_calls() -> None:
    # The owner may be waiting for a contended key, for which a second proposer would compete.
    at = Coordinating()
    assert at.requests.on_wake(LATE_S, WALL, lambda node: 0.01) == []
    (hedged,) = at.requests.on_wake(at.requests.wakes_at(), WALL, never_heard)
    assert hedged.node == B
