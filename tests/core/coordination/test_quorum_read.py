"""Tests of a coordinator's quorum reads of exact keys, and of their fallback to a proposer."""

from dataclasses import replace
from typing import Any

import pytest

from dynamo_ray.core.coordination.base_coordinator import ToNode
from dynamo_ray.core.coordination.exact_requests import ExactRequests
from dynamo_ray.core.messages.exact import FetchedExact, FetchExact, Kind, Operate
from dynamo_ray.core.messages.read_replies import encode_read_reply
from tests.core.coordination.routes import ROUTING
from tests.core.coordination.test_exact_requests import (
    CLOSED,
    EPOCH,
    GET,
    KEY,
    PARTITION,
    PUT,
    WALL,
    A,
    B,
    C,
    put_of,
    to_client,
    to_node,
)

FETCH = FetchExact([KEY], [PARTITION])
TO_PROPOSER = [to_node(A, 4, again=False, message=GET)]


def fetched(stamp: bytes = b"ballot", ttl_ms: int = 0, age_ms: int = 0) -> FetchedExact:
    return FetchedExact([encode_read_reply(stamp, b"value", 5, ttl_ms)], [age_ms])


def begin(message: Any = GET, suspected: tuple[bytes, ...] = ()) -> tuple[ExactRequests, list[Any]]:
    requests = ExactRequests(ROUTING)
    requests.on_suspected(frozenset(suspected), frozenset(suspected), 0.0, WALL)
    return requests, requests.on_request("client", message, 1.0, 0.0, WALL)


def outcome(*replies: Any) -> list[Any]:
    requests, _ = begin()
    effects = [requests.on_reply(call, one, 0.1, WALL) for call, one in enumerate(replies, 1)]
    return [effect for some in effects for effect in some]


def test_get_asks_all_healthy_owners() -> None:
    assert begin()[1] == [ToNode(node, i, FETCH, 1.0, EPOCH) for i, node in enumerate((A, B, C), 1)]
    assert [one.node for one in begin(suspected=(B,))[1]] == [A, C]


def test_get_is_sent_to_a_paxos_proposer_like_a_write_if_most_replicas_are_suspected() -> None:
    assert begin(PUT)[1] == [to_node(A, 1, again=False, at=0)]
    assert begin(suspected=(A, B))[1] == [to_node(C, 1, again=False, at=0, message=GET)]


def test_batch_that_mixes_a_get_and_a_put_uses_paxos_instead_of_a_quorum_read() -> None:
    both = replace(put_of(KEY, KEY), kinds=[Kind.GET, Kind.PUT])
    assert [type(one.message) for one in begin(both)[1]] == [Operate]


def test_quorum_read_needs_a_majority_of_equal_replies() -> None:
    assert outcome(fetched()) == []
    assert outcome(fetched(), fetched(), fetched(b"x")) == to_client(
        versions=[5], values=[b"value"]
    )


@pytest.mark.parametrize("odd", [fetched(b"old", age_ms=99), FetchedExact([None], [0])])
def test_quorum_read_waits_for_the_third_reply_if_the_first_two_differ(odd: FetchedExact) -> None:
    assert outcome(odd, fetched()) == []
    assert outcome(odd, fetched(), fetched()) == to_client(versions=[5], values=[b"value"])


def test_quorum_read_stops_waiting_and_falls_back_to_paxos_if_the_replies_so_far_differ() -> None:
    requests, _ = begin()
    requests.on_reply(1, fetched(), 0.05, WALL)
    assert requests.on_tick(0.06, WALL) == []
    requests.on_reply(2, fetched(b"old"), 0.07, WALL)
    assert requests.on_tick(0.1, WALL) == TO_PROPOSER


def test_remaining_ttl_is_computed_from_the_greatest_age_that_a_replica_reports() -> None:
    (answer,) = outcome(fetched(ttl_ms=100, age_ms=99), fetched(ttl_ms=100, age_ms=10))
    assert answer.message.left_ms == [1]


@pytest.mark.parametrize(
    "replies",
    [
        [fetched(), fetched(b"other ballot"), fetched(b"third ballot")],
        [FetchedExact([None], [0]), FetchedExact([None], [0])],
        [fetched(ttl_ms=100), fetched(ttl_ms=100, age_ms=100)],
        [CLOSED, fetched(), fetched()],
        [fetched(), FetchedExact([], [])],
    ],
    ids=["different ballots", "no readings", "expired", "refused", "malformed"],
)
def test_failed_quorum_read_falls_back_to_paxos_once(replies: list[Any]) -> None:
    assert outcome(*replies) == TO_PROPOSER


def test_quorum_read_falls_back_to_paxos_when_an_owner_becomes_suspected() -> None:
    requests, _ = begin()
    assert requests.on_suspected(frozenset([B]), frozenset([B]), 0.1, WALL) == TO_PROPOSER
