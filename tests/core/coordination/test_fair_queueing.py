"""Tests of fair queueing between clients at a coordinator whose nodes are at capacity."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest

from dynamo_ray.core.coordination import concurrency_limit
from dynamo_ray.core.coordination.concurrency_limit import KEY_COST
from dynamo_ray.core.coordination.coordinator import Coordinator, ToClient, ToNode
from dynamo_ray.core.coordination.fairness import QUANTUM
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.messages import ClientGet, Code, Fetched, Mint, Minted
from dynamo_ray.core.versions.version import clock_of
from tests.core.coordination.coordinators import ring_with
from tests.core.coordination.routes import ROUTING, keys_of_different_routes, put_of
from tests.core.histories import dot, state, version

WALL = 1_000
HELD = state(version(dot("a", 1), b"v"))
KEYS = keys_of_different_routes(6)
LONG = put_of(keys=KEYS, w=1)
MANY = 20  # a batch of this many keys is not a light request


@pytest.fixture(autouse=True)
def _little_room() -> Iterator[None]:
    """Lower the concurrency limit to two keys, or one heavier group."""
    with patch.multiple(concurrency_limit, TARGET_QUEUED=2 * KEY_COST, SOLO_FACTOR=1):
        yield


def coordinator(**limits: int) -> Coordinator:
    settings = replace(ROUTING.settings, limits=replace(ROUTING.settings.limits, **limits))
    return Coordinator(replace(ROUTING, settings=settings))


def ask(
    at: Coordinator, client: str, message: Any, now: float = 0.0, timeout_s: float = 1.0
) -> list[Any]:
    return at.on_request(client, message, now + timeout_s, now, WALL, client)


def minted(at: Coordinator, call: ToNode, now: float = 0.0) -> list[Any]:
    """Answer a Mint call, and return the resulting client replies and new Mint calls.

    By default the answer takes no time, so that it does not change the concurrency limit
    (core/coordination/concurrency_limit.py).
    """
    keys = len(call.message.keys)
    out = at.on_reply(call.call, Minted([HELD] * keys, [clock_of(HELD)] * keys), now, WALL)
    return [one for one in out if isinstance(one, ToClient) or isinstance(one.message, Mint)]


def many(key: bytes) -> Any:
    return put_of(keys=[key] * MANY, w=1)


def test_batch_put_writes_only_as_many_keys_at_once_as_the_concurrency_limit_allows() -> None:
    at = coordinator()
    begun = ask(at, "long", LONG)
    assert [call.message.keys for call in begun] == [[KEYS[0]], [KEYS[1]]]
    for key in KEYS[2:]:
        (following,) = minted(at, begun.pop(0))
        assert following.message.keys == [key]
        begun.append(following)
    assert minted(at, begun[0]) == []
    (done,) = minted(at, begun[1])
    assert len(done.message.contexts) == len(KEYS) and not done.message.failures


def test_small_request_skips_the_queue_of_busy_clients() -> None:
    at = coordinator()
    for _ in range(100):
        ask(at, "busy", LONG)
    (mint,) = ask(at, "light", put_of(keys=[b"k"]))
    assert isinstance(mint.message, Mint)
    assert len(ask(at, "reader", ClientGet([b"k"]))) == 3
    assert ask(at, "busy", put_of(keys=[b"k"])) == []


def test_queues_of_busy_clients_take_turns() -> None:
    at = coordinator()
    begun = ask(at, "first", many(KEYS[0]))
    for _ in range(10):
        ask(at, "first", many(KEYS[0]))
    for _ in range(3):
        ask(at, "second", many(KEYS[1]))
    order = []
    while begun:
        done, *begun = minted(at, begun[0]) + begun[1:]
        order.append(done.to)
    turn = 1 + QUANTUM // (MANY * KEY_COST)
    assert order == ["first"] * (1 + turn) + ["second"] * 3 + ["first"] * (10 - turn)


def test_request_that_waits_until_its_timeout_is_never_begun() -> None:
    at = coordinator()
    ask(at, "busy", LONG)
    assert ask(at, "busy", LONG, timeout_s=0.3) == []
    assert at.on_tick(0.2, WALL) == []
    (refused,) = at.on_tick(0.3, WALL)
    assert refused.message.code == Code.EXPIRED and "could start it" in refused.message.text


def test_expired_request_is_refused_when_its_turn_comes() -> None:
    at = coordinator()
    (mint,) = ask(at, "busy", many(KEYS[0]))
    ask(at, "busy", many(KEYS[1]), timeout_s=0.3)
    done, refused = minted(at, mint, now=0.5)
    assert not done.message.failures and refused.message.code == Code.EXPIRED


def test_keys_still_queued_when_a_request_times_out_fail_with_an_overload_error() -> None:
    at = coordinator()
    first, second = ask(at, "long", LONG)
    minted(at, first)
    minted(at, second)
    (done,) = at.on_tick(1.0, WALL)
    codes = [failure.code for failure in done.message.failures]
    assert codes == [Code.UNKNOWN] * 2 + [Code.OVERLOADED] * 2
    assert "timed out in the coordinator's queue" in done.message.failures[-1].text
    assert at.on_tick(10.0, WALL) == [] and at.in_flight == 0


def test_keys_not_read_before_the_timeout_are_reported_as_failed() -> None:
    at = coordinator()
    calls = ask(at, "long", ClientGet(KEYS))
    for call in calls[:3]:
        at.on_reply(call.call, Fetched([HELD]), 0.1, WALL)
    (done,) = at.on_tick(1.0, WALL)
    assert done.message.states[0] == HELD
    assert {failure.index for failure in done.message.failures} == set(range(1, len(KEYS)))


def test_other_clients_are_admitted_after_a_busy_client_reaches_the_in_flight_limit() -> None:
    at = coordinator(in_flight=10)
    answers = [one for _ in range(20) for one in ask(at, "busy", many(KEYS[0]))]
    refused = [one.message for one in answers if isinstance(one, ToClient)]
    assert len(refused) == 10 and {one.code for one in refused} == {Code.OVERLOADED}
    assert [ask(at, "other", many(KEYS[0])) for _ in range(5)] == [[]] * 5
    (answer,) = ask(at, "other", many(KEYS[0]))
    assert answer.message.code == Code.OVERLOADED


def test_waiting_requests_count_as_in_flight() -> None:
    """A coordinator that is shutting down therefore finishes its queued requests first."""
    at = coordinator()
    for _ in range(3):
        ask(at, "busy", many(KEYS[0]))
    assert at.in_flight == 3


def test_failed_request_frees_room_for_the_next() -> None:
    at = coordinator()
    (mint,) = ask(at, "busy", many(KEYS[0]))
    ask(at, "busy", many(KEYS[1]))
    calls = [mint]
    while {tuple(call.message.keys[:1]) for call in calls} == {(KEYS[0],)}:
        calls = [c for c in at.on_failure(calls[0].call, False, 0.1, WALL) if isinstance(c, ToNode)]
    assert calls[0].message.keys[0] == KEYS[1]


def test_queued_put_is_sent_to_the_new_owner_if_the_ring_changed_while_it_waited() -> None:
    at = coordinator()
    first, _ = ask(at, "long", LONG)
    partition = partition_of(KEYS[2], 16)
    owner, *others = ROUTING.ring.owners(partition)
    replacement = ROUTING.ring.preference(partition)[3]
    ring = ring_with(replacement, *others, of=partition)
    at.on_ring(ring, 0.0, WALL)
    (following,) = minted(at, first)
    assert following.message.keys == [KEYS[2]] and owner != replacement
    assert (following.node, following.epoch) == (replacement, ring.epoch_of(partition))


def test_heavy_request_is_not_starved_by_many_light_ones() -> None:
    """Light requests bypass the queue, and here they always exceed the concurrency limit."""
    at = coordinator()
    begun = [one for n in range(10) for one in ask(at, f"light {n}", put_of(keys=[b"k"], w=1))]
    assert len(begun) == 10 and ask(at, "busy", many(KEYS[0])) == []
    for turn in range(10, 20):
        begun += ask(at, f"light {turn}", put_of(keys=[b"k"], w=1))
        begun += [one for one in minted(at, begun.pop(0)) if isinstance(one, ToNode)]
    assert KEYS[0] in [call.message.keys[0] for call in begun]


def test_single_client_gets_a_higher_concurrency_limit_until_a_second_client_comes() -> None:
    with patch.object(concurrency_limit, "SOLO_FACTOR", 2):
        at = coordinator()
        first, second = ask(at, "busy", LONG)
        more = minted(at, first, now=0.001)
        assert len(more) == 4, "the limit grows after a fast answer"
        assert len(ask(at, "other", put_of(keys=[b"k"]))) == 1
        assert minted(at, second, 0.002) == []


def test_queued_request_is_refused_if_too_little_of_its_timeout_remains_to_finish_it() -> None:
    """A client can safely retry a request that never began, unlike one that timed out."""
    at = coordinator()
    for turn in range(100):
        (mint,) = ask(at, "busy", many(KEYS[0]), now=float(turn))
        minted(at, mint, turn + 0.4)
    begun = 0
    while ask(at, "busy", many(KEYS[0]), 100.0):
        begun += 1
    assert begun and ask(at, "busy", many(KEYS[1]), 100.0, timeout_s=0.5) == []
    assert at.on_tick(100.2, WALL) == [], "no refusal in the first half of the timeout"
    (refused,) = at.on_tick(100.3, WALL)
    assert refused.message.code == Code.EXPIRED
    assert at.on_tick(100.55, WALL) == []
    (refused,) = at.on_tick(100.65, WALL)
    assert refused.message.code == Code.EXPIRED and "could start it" in refused.message.text
