"""Tests of a coordinator's part in the rule no-late-mints."""

from dataclasses import replace
from math import inf

import pytest

from dynamo_ray.core.coordination.coordinator import ToNode
from dynamo_ray.core.messages.messages import LAPSED, Code, Merge, Merged, Mint, PutDone, Refused
from dynamo_ray.core.messages.options import RequestOptions
from tests.core.coordination.coordinators import (
    GET,
    MINTED,
    OWNERS,
    WALL,
    ask,
    coordinator,
    never_heard,
    reply,
    to_client,
)
from tests.core.coordination.routes import put_of

EXPIRED = Refused(Code.EXPIRED)


def put_until(mint_by_ms, **columns):
    put = put_of(keys=[b"k"], **columns)
    return replace(put, options=RequestOptions(0, False, mint_by_ms=mint_by_ms))


def finish(at, mint, now):
    """Answer a mint and a quorum's merges. Return what the client gets."""
    merges = [one for one in reply(at, mint, MINTED, now) if isinstance(one.message, Merge)]
    return [done for one in merges[::-1][:2] for done in to_client(reply(at, one, Merged(), now))]


def failures(out):
    (done,) = to_client(out)
    return [(one.code, one.text) for one in done.failures]


ABANDONED = {
    "lost connection": lambda at, mint: at.on_failure(mint.call, True, 0.001, WALL),
    "suspicion": lambda at, mint: at.on_suspected(*[frozenset({mint.node})] * 2, 0.001, WALL),
    "unreadable reply": lambda at, mint: reply(at, mint, Refused(Code.UNKNOWN), 0.001),
}


@pytest.mark.parametrize("how", ABANDONED)
@pytest.mark.parametrize("mint_by_ms", [30, 900, 0], ids=["window", "drop", "client of 0.9"])
def test_success_is_held_until_an_abandoned_mint_has_expired(how, mint_by_ms):
    at = coordinator()
    (first,) = ask(at, put_until(mint_by_ms))
    assert first.mint_by == pytest.approx(0.03 if mint_by_ms == 30 else first.timeout_s)
    (second,) = ABANDONED[how](at, first)
    assert finish(at, second, 0.002) == [] and at.in_flight
    assert to_client(at.on_wake(first.mint_by + 0.0009, WALL, never_heard)) == []
    assert at.wakes_at() == pytest.approx(first.mint_by + 0.001)
    (done,) = to_client(at.on_wake(at.wakes_at(), WALL, never_heard))
    assert type(done) is PutDone and not done.failures


def test_coordinator_that_closes_leaves_a_held_answer_to_the_client():
    at = coordinator()
    (first,) = ask(at, put_until(30))
    (second,) = at.on_failure(first.call, True, 0.001, WALL)
    assert finish(at, second, 0.002) == []
    assert to_client(at.on_tick(inf, WALL)) == [Refused(Code.UNKNOWN, LAPSED)]
    assert to_client(at.on_tick(inf, WALL)) == [] and at.in_flight == at.load == 0


def test_mint_that_was_never_sent_delays_nothing():
    at = coordinator()
    (first,) = ask(at, put_until(30))
    (second,) = at.on_failure(first.call, False, 0.001, WALL)
    assert len(finish(at, second, 0.002)) == 1


def test_put_with_a_context_neither_lapses_nor_is_held():
    at = coordinator()
    (first,) = ask(at, put_until(30, contexts=[b""]))
    (second,) = at.on_failure(first.call, True, 0.04, WALL)
    assert first.mint_by == second.mint_by == inf
    assert len(finish(at, second, 0.05)) == 1


def test_reply_of_the_hedge_ends_the_hold():
    at = coordinator()
    (first,) = ask(at, put_until(900))
    while not (out := at.on_wake(now := at.wakes_at(), WALL, never_heard)):
        pass
    assert now > first.mint_by
    assert [
        to_client(reply(at, one, Merged(), now)) for one in reply(at, first, MINTED, now)[::2]
    ] == [[], []]
    assert len(to_client(reply(at, out[0], EXPIRED, now))) == 1
    assert to_client(at.on_wake(0.95, WALL, never_heard)) == []


def test_request_that_arrives_after_its_window_is_refused():
    assert to_client(ask(coordinator(), put_until(30), now=0.03)) == [Refused(Code.EXPIRED, LAPSED)]


def test_request_that_waits_in_the_queue_beyond_its_window_is_refused_at_the_next_tick():
    at = coordinator()
    at.on_request("other", GET, 1.0, 0.0, WALL, client="other")
    large = put_of(keys=[b"%d" % number for number in range(200)])
    assert any(ask(at, large) == [] for _ in range(20))
    assert ask(at, put_until(30)) == []
    assert to_client(at.on_tick(0.03, WALL)) == [Refused(Code.EXPIRED, LAPSED)]


@pytest.mark.parametrize("now", [0.001, 0.04], ids=["early estimate of its clock", "late"])
def test_put_lapses_unapplied_if_its_node_has_missed_the_window(now):
    at = coordinator()
    (mint,) = ask(at, put_until(30))
    assert failures(reply(at, mint, EXPIRED, now)) == [(Code.EXPIRED, LAPSED)]
    assert at.in_flight == 0 and not at.hedging.slow


def test_mint_that_was_dropped_within_the_window_is_sent_again_and_expires_with_that():
    at = coordinator()
    (mint,) = ask(at, put_until(900))
    (again,) = reply(at, mint, EXPIRED, 0.2)
    assert (again.node, again.mint_by) == (mint.node, 0.9)


@pytest.mark.parametrize("was_sent", [False, True])
def test_no_other_node_is_asked_after_the_window(was_sent):
    at = coordinator()
    (mint,) = ask(at, put_until(30))
    out = at.on_failure(mint.call, was_sent, 0.03, WALL)
    assert not any(isinstance(one, ToNode) for one in out)
    assert failures(out) == [(Code.UNKNOWN if was_sent else Code.EXPIRED, LAPSED)]


def test_next_attempt_avoids_the_node_that_was_late_for_the_whole_window():
    at = coordinator()
    ask(at, put_until(30))
    while not (out := at.on_wake(now := at.wakes_at(), WALL, never_heard)):
        pass
    assert failures(out) == [(Code.UNKNOWN, LAPSED)]
    (mint,) = ask(at, put_until(900), now)
    assert isinstance(mint.message, Mint) and mint.node == OWNERS[1]


@pytest.mark.parametrize("mint_by_ms", [0, 1000, 1001])
def test_mint_that_is_sent_after_the_deadline_has_expired_already(mint_by_ms):
    at = coordinator()
    (first,) = ask(at, put_until(mint_by_ms))  # with a time-out of 1 s
    out = at.on_failure(first.call, True, 1.5, WALL)
    assert all(one.mint_by <= 1.0 for one in out if isinstance(one, ToNode)) and out


@pytest.mark.parametrize(
    "first_ends, code",
    [
        (lambda at, mint: [], Code.UNKNOWN),
        (lambda at, mint: at.on_failure(mint.call, True, 0.02, WALL), Code.UNKNOWN),
        (lambda at, mint: reply(at, mint, EXPIRED, 0.02), Code.EXPIRED),
    ],
    ids=["owes its reply", "may have minted", "has dropped it"],
)
def test_lapsed_put_is_unapplied_only_if_no_node_can_have_minted_it(first_ends, code):
    at = coordinator()
    (first,) = ask(at, put_until(30))
    (second,) = at.on_suspected(*[frozenset({first.node})] * 2, 0.001, WALL)
    assert not to_client(first_ends(at, first))
    out = reply(at, second, EXPIRED, 0.031)
    assert failures(out) == [(code, LAPSED)]


@pytest.mark.parametrize("has_dropped, code", [(False, Code.UNKNOWN), (True, Code.EXPIRED)])
def test_hedged_put_that_lapses_is_unknown_while_its_first_node_owes_a_reply(has_dropped, code):
    at = coordinator()
    (first,) = ask(at, put_until(500))
    while not (out := at.on_wake(now := at.wakes_at(), WALL, never_heard)):
        pass
    (hedge,) = out
    if has_dropped:
        assert not reply(at, first, EXPIRED, now)
    assert failures(reply(at, hedge, EXPIRED, 0.501)) == [(code, LAPSED)]


def test_put_that_has_lapsed_is_left_to_its_client_even_if_its_node_replies_after_all():
    at = coordinator()
    (mint,) = ask(at, put_until(30))
    assert failures(at.on_suspected(*[frozenset({mint.node})] * 2, 0.03, WALL)) == [
        (Code.UNKNOWN, LAPSED)
    ]
    assert reply(at, mint, MINTED, 0.04) == [] and at.in_flight == 0
