"""Tests of how a coordinator validates a request, splits it by route and combines the results."""

from dataclasses import replace
from typing import Any

from dynamo_ray.core.coordination.requests import GetRequest, PutRequest
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.effects import GetOutcome, PutOutcome, Send
from dynamo_ray.core.messages.messages import ClientGet, Code, Failure, GetDone, PutDone
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.version import EMPTY_CLOCK, clock_of, purged
from tests.core.coordination.routes import KEYS, ROUTING, keys_of_different_routes, put_of
from tests.core.histories import dot, seen, state, version

NOW = 1_000


def answer(request: PutRequest | GetRequest, now_ms: int = NOW) -> Any:
    """Assert that all groups of the request have finished, and return the reply to the client."""
    assert not request.left
    return request.reply(now_ms)


def mint_of(request: PutRequest, at: int = 0) -> Any:
    (send,) = request.groups[at].state_machine.start()
    assert isinstance(send, Send)
    return send.message


def test_keys_are_grouped_by_preference_list() -> None:
    x, y = keys_of_different_routes(2)
    request = PutRequest(put_of(keys=[x, y, x]), ROUTING)
    assert [group.rows for group in request.groups] == [[0, 2], [1]]
    assert mint_of(request, 0).keys == [x, x]
    assert mint_of(request, 0).partitions == [partition_of(x, 16)] * 2
    assert mint_of(request, 1).put_ids == [bytes([1]) * 16]


def test_batch_put_combines_the_results_from_all_its_preference_lists_into_one_reply() -> None:
    x, y = keys_of_different_routes(2)
    request = PutRequest(put_of(keys=[x, y, x]), ROUTING)
    clock = seen(dot("a", 1))
    failure = Failure(1, Code.UNKNOWN, 2, 1)
    request.on_outcome(request.groups[0], PutOutcome([clock, None], (failure,)))
    assert request.left == {1}
    request.on_outcome(request.groups[1], PutOutcome([clock]))
    assert not request.left
    done = answer(request)
    assert done.failures == (failure._replace(index=2),)
    assert [
        context and KEYS.open(x if i != 1 else y, context)
        for i, context in enumerate(done.contexts)
    ] == [clock, clock, None]


def test_batch_put_fails_only_the_entries_with_an_invalid_key_value_or_context() -> None:
    keys = [b"", b"far too long", b"big", b"forged", b"good"]
    values = [b"v", b"v", bytes(11), b"v", None]
    other = KEYS.token(b"other", seen(dot("a", 1)))
    message = put_of(keys=keys, values=values, contexts=[b"", b"", b"", other, b""])
    request = PutRequest(message, ROUTING)
    assert [group.rows for group in request.groups] == [[4]]
    request.on_outcome(request.groups[0], PutOutcome([seen(dot("a", 1))]))
    done = answer(request)
    assert [(f.index, f.code) for f in done.failures] == [
        (0, Code.KEY_SIZE),
        (1, Code.KEY_SIZE),
        (2, Code.VALUE_SIZE),
        (3, Code.INVALID_CONTEXT),
    ]
    assert done.failures[1].required == 8 and done.failures[1].received == 12
    assert done.contexts[:4] == [None] * 4


def test_request_with_only_refused_keys_is_answered_at_once() -> None:
    request = PutRequest(put_of(keys=[b""]), ROUTING)
    assert not request.groups
    assert answer(request).failures[0].code == Code.KEY_SIZE
    assert answer(GetRequest(ClientGet([]), ROUTING)) == GetDone([], [])


def test_context_tokens_are_decoded_into_clocks_before_they_reach_nodes() -> None:
    """Nodes receive empty bytes as CONCURRENT, and a token as its clock."""
    clock = seen(dot("a", 1))
    token = KEYS.token(b"k", clock)
    message = put_of(keys=[b"k"] * 2, contexts=[b"", token])
    assert mint_of(PutRequest(message, ROUTING)).contexts == [CONCURRENT, clock]


def test_quorum_larger_than_n_is_refused() -> None:
    put = PutRequest(put_of(keys=[b"k"], w=4), ROUTING)
    get = GetRequest(ClientGet([b"k"], RequestOptions(4, False)), ROUTING)
    assert answer(put).failures == answer(get).failures == (Failure(0, Code.BAD_REQUEST, 4, 3),)


def test_put_starts_at_the_second_owner_if_the_first_is_suspected() -> None:
    first = ROUTING.ring.owners(partition_of(b"k", 16))[0]
    request = PutRequest(put_of(keys=[b"k"]), replace(ROUTING, suspected=frozenset({first})))
    (send,) = request.groups[0].state_machine.start()
    assert send.node == ROUTING.ring.owners(partition_of(b"k", 16))[1]


def reply_of(held: bytes | None, now_ms: int = NOW) -> GetDone:
    request = GetRequest(ClientGet([b"k"]), ROUTING)
    request.on_outcome(request.groups[0], GetOutcome([held]))
    done = answer(request, now_ms)
    assert isinstance(done, GetDone)
    return done


def test_mac_and_vector_clock_from_a_get_reply_form_a_valid_context_token() -> None:
    held = state(version(dot("a", 1), b"v"))
    done = reply_of(held)
    assert done.states == [held]
    assert KEYS.open(b"k", done.macs[0] + clock_of(held)) == clock_of(held)


def test_get_of_a_missing_key_returns_a_signed_empty_context() -> None:
    done = reply_of(None)
    assert KEYS.open(b"k", done.macs[0] + EMPTY_CLOCK) == EMPTY_CLOCK


def test_coordinator_strips_an_expired_value_from_its_reply_to_a_get() -> None:
    expiring = version(dot("a", 1), b"secret")._replace(expiry_ms=NOW, put_id=bytes(16))
    assert reply_of(state(expiring), NOW - 1).states == [state(expiring)]
    done = reply_of(state(expiring), NOW)
    assert done.states == [state(purged(expiring))]
    assert KEYS.open(b"k", done.macs[0] + clock_of(state(expiring))) is not None


def test_only_keys_that_missed_the_read_quorum_are_flagged_possibly_stale() -> None:
    x, y, z = keys_of_different_routes(3)
    failure = Failure(0, Code.UNAVAILABLE, 2, 1)

    def asked(**ends: GetOutcome) -> GetDone:
        request = GetRequest(ClientGet([z, x, y]), ROUTING)
        for group in request.groups:
            (row,) = group.rows
            request.on_outcome(group, ends["zxy"[row]])
        done = answer(request)
        assert isinstance(done, GetDone)
        return done

    held = state(version(dot("a", 1), b"v"))
    whole, poor = GetOutcome([held]), GetOutcome([held], True)
    none = GetOutcome([None], True, (failure,))
    assert asked(z=whole, x=whole, y=poor).degraded == [2]
    assert asked(z=whole, x=whole, y=whole).degraded is False
    assert asked(z=poor, x=poor, y=poor).degraded is True
    done = asked(z=none, x=whole, y=poor)
    assert (done.flags, done.failures) == ([False, False, True], (failure,))
    assert asked(z=none, x=whole, y=whole).degraded is False


def test_whole_batch_is_refused_as_overloaded_only_if_every_key_failed_from_overload() -> None:
    """The reply is that of an overloaded coordinator, which every client retries automatically."""
    x, y = keys_of_different_routes(2)
    busy, done = Failure(0, Code.OVERLOADED, 2, 0, "busy"), seen(dot("a", 1))
    for last, code in ((busy, Code.OVERLOADED), (busy._replace(code=Code.UNKNOWN), None)):
        put = PutRequest(put_of(keys=[x, y]), ROUTING)
        put.on_outcome(put.groups[0], PutOutcome([None], (busy,)))
        put.on_outcome(put.groups[1], PutOutcome([None], (last,)))
        reply = answer(put)
        assert getattr(reply, "code", None) == code and getattr(reply, "text", "busy") == "busy"
        get = GetRequest(ClientGet([x, y]), ROUTING)
        get.on_outcome(get.groups[0], GetOutcome([None], True, (busy,)))
        get.on_outcome(get.groups[1], GetOutcome([None], True, (last,)))
        assert getattr(answer(get), "code", None) == code
    put = PutRequest(put_of(keys=[x, y]), ROUTING)
    put.on_outcome(put.groups[0], PutOutcome([None], (busy,)))
    put.on_outcome(put.groups[1], PutOutcome([done]))
    mixed = answer(put)
    assert isinstance(mixed, PutDone) and mixed.contexts[1] and mixed.failures == (busy,)
