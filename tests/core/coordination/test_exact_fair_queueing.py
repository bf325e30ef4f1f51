"""Tests of fair queueing between clients for exact keys when the owners are at capacity."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest

from dynamo_ray.core.coordination import concurrency_limit
from dynamo_ray.core.coordination.concurrency_limit import KEY_COST
from dynamo_ray.core.coordination.coordinator import ToClient, ToNode
from dynamo_ray.core.coordination.exact_requests import ExactRequests
from dynamo_ray.core.messages.exact import ExactDone, FetchedExact, Kind, Outcome
from dynamo_ray.core.messages.messages import Code
from tests.core.coordination.routes import ROUTING, keys_of_different_routes
from tests.core.coordination.test_exact_requests import put_of

KEYS = keys_of_different_routes(6)
WALL = 1_000
MANY = 20  # a batch of this many keys is not a light request


@pytest.fixture(autouse=True)
def _little_room() -> Iterator[None]:
    """Lower the concurrency limit to two keys, or one heavier group."""
    with patch.multiple(concurrency_limit, TARGET_QUEUED=2 * KEY_COST, SOLO_FACTOR=1):
        yield


def coordinator(**limits: int) -> ExactRequests:
    settings = replace(ROUTING.settings, limits=replace(ROUTING.settings.limits, **limits))
    return ExactRequests(replace(ROUTING, settings=settings))


def ask(
    at: ExactRequests, client: str, *keys: bytes, now: float = 0.0, timeout_s: float = 1.0
) -> list[Any]:
    return at.on_request(client, put_of(*keys), now + timeout_s, now, WALL, client)


def done(at: ExactRequests, call: ToNode, now: float = 0.0) -> list[Any]:
    """Answer an owner's call successfully and return the coordinator's effects."""
    count = len(call.message.keys)
    ends = [Outcome.DONE] * count, [7] * count, [None] * count, [0] * count
    return at.on_reply(call.call, ExactDone(*ends), now, WALL)


def test_other_clients_are_admitted_after_a_busy_client_reaches_the_in_flight_limit() -> None:
    at, many = coordinator(in_flight=10), [KEYS[0]] * MANY
    answers = [one for _ in range(20) for one in ask(at, "busy", *many)]
    refused = [one.message for one in answers if isinstance(one, ToClient)]
    assert len(refused) == 10 and {one.code for one in refused} == {Code.OVERLOADED}
    assert [ask(at, "other", *many) for _ in range(5)] == [[]] * 5
    (answer,) = ask(at, "other", *many)
    assert answer.message.code == Code.OVERLOADED


def test_small_request_starts_at_once_despite_a_long_queue() -> None:
    at = coordinator()
    for _ in range(100):
        ask(at, "busy", *KEYS)
    (call,) = ask(at, "light", b"k")
    assert isinstance(call, ToNode)
    assert ask(at, "busy", b"k") == []


def test_queued_linearizable_requests_are_served_round_robin_by_client() -> None:
    at = coordinator()
    begun = ask(at, "first", *[KEYS[0]] * 100)
    for client in ("first", "first", "second", "second"):
        assert ask(at, client, *[KEYS[1]] * 100) == []
    order = []
    while begun:
        answer, *begun = done(at, begun[0]) + begun[1:]
        order.append(answer.to)
    assert order == ["first", "first", "second", "first", "second"]
    assert at.in_flight == 0


def test_large_batch_is_started_in_parts_and_answered_once() -> None:
    at = coordinator()
    begun = ask(at, "long", *KEYS)
    assert [call.message.keys for call in begun] == [[KEYS[0]], [KEYS[1]]]
    for key in KEYS[2:]:
        (following,) = done(at, begun.pop(0))
        assert following.message.keys == [key]
        begun.append(following)
    assert done(at, begun[0]) == []
    (answer,) = done(at, begun[1])
    assert answer.message.versions == [7] * len(KEYS) and not answer.message.failures


def test_request_queued_until_its_deadline_is_refused_as_expired() -> None:
    at = coordinator()
    ask(at, "busy", *KEYS)
    assert ask(at, "busy", *KEYS, timeout_s=0.3) == []
    assert at.on_tick(0.2, WALL) == []
    (refused,) = at.on_tick(0.3, WALL)
    assert refused.message.code == Code.EXPIRED and "could start it" in refused.message.text


def test_timeout_of_a_large_batch_reports_its_unstarted_keys_as_overloaded() -> None:
    at = coordinator()
    first, _ = ask(at, "long", *KEYS)
    done(at, first)
    (answer,) = at.on_tick(1.0, WALL)
    codes = {failure.index: failure.code for failure in answer.message.failures}
    assert codes == {1: Code.UNKNOWN, 2: Code.UNKNOWN} | dict.fromkeys((3, 4, 5), Code.OVERLOADED)
    assert at.on_tick(10.0, WALL) == [] and at.in_flight == 0
    assert ask(at, "long", KEYS[0], now=11.0), "the capacity was released"


def test_retried_batch_that_times_out_reports_an_unknown_outcome_even_for_queued_keys() -> None:
    at = coordinator()
    first, _ = at.on_request("long", put_of(*KEYS, again=True), 1.0, 0.0, WALL, "long")
    done(at, first)
    (answer,) = at.on_tick(1.0, WALL)
    codes = {failure.index: failure.code for failure in answer.message.failures}
    assert codes == dict.fromkeys((1, 2, 3, 4, 5), Code.UNKNOWN)


def test_estimated_cost_of_a_get_includes_the_size_of_recent_results() -> None:
    at, get = coordinator(), put_of(KEYS[0], kind=Kind.GET)
    with patch.object(concurrency_limit, "TARGET_QUEUED", 1):
        first, second = (at.on_request("a", get, 1.0, 0.0, WALL, "a") for _ in range(2))
        long = ExactDone([Outcome.DONE], [7], [b"v" * 100_000], [0])
        unread = FetchedExact([None], [0])  # too large for a quorum read
        (asked,) = [one for sent in first for one in at.on_reply(sent.call, unread, 0.0, WALL)]
        at.on_reply(asked.call, long, 0.0, WALL)
        at.on_request("a", get, 1.0, 0.0, WALL, "a")
    assert second and at._limit.in_progress > 100_000
