"""Tests of the read with which a put without a context begins, and of a put that is overtaken."""

from dataclasses import replace
from itertools import permutations, product

import pytest

from dynamo_ray.core.coordination.clock_read import ClockRead
from dynamo_ray.core.coordination.coordinator import ToNode
from dynamo_ray.core.coordination.routing import Route
from dynamo_ray.core.messages.effects import Done, GetOutcome, Send
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    Code,
    Fetch,
    Fetched,
    GetDone,
    Merged,
    Minted,
)
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.versions.duplicate_puts import without_marks
from dynamo_ray.core.versions.merge import merge_all
from dynamo_ray.core.versions.version import EMPTY_CLOCK, clock_of, decode
from tests.core.coordination.coordinators import (
    HELD,
    OWNERS,
    PARTITION,
    WALL,
    ask,
    coordinator,
    never_heard,
    reply,
    to_client,
)
from tests.core.coordination.routes import KEYS, put_of
from tests.core.histories import dot, node_id, seen, ticket

A, B, C, D, E = map(node_id, "abcde")
FETCH = Fetch([b"k"], [7], only_clocks=True)
OLD = seen(dot("x", 1))
NEW, BESIDE = seen(dot("x", 1), dot("x", 2)), seen(dot("x", 1), dot("y", 1))
BOTH = merge_all([NEW, BESIDE])


def started(*suspected, w=2, strict=False, minter=A, fetch=FETCH):
    read = ClockRead(fetch, Route((A, B, C), (D, E), frozenset(suspected)), w, strict, minter)
    assert all(send.message == fetch for send in read.start())
    return read


def ticket_at(node, number=1):
    return ticket(number, chr(node[0]))


def answer(read, node, *clocks, complete=True):
    effects = read.on_fetched(node, Fetched(clocks, complete, ticket_at(node)))
    read.check_invariants()
    return effects


def done(clock, issuer, degraded=False):
    return [Done(GetOutcome([clock], degraded, (), [issuer and ticket_at(issuer)]))]


def code_of(effects):
    ((failure,),) = (effect.outcome.failures for effect in effects)
    return failure.code


@pytest.mark.parametrize("w", [1, 2, 3])
def test_read_ends_with_w_owners_and_the_minter_in_any_order_and_repairs_nothing(w):
    for order, clocks in product(
        permutations((A, B, C)), product((None, OLD, NEW, BESIDE), repeat=3)
    ):
        read, held = started(w=w), dict(zip((A, B, C), clocks, strict=True))
        heard = order[: max(w, order.index(A) + 1)]
        effects = [answer(read, node, held[node]) for node in order]
        known = [held[node] for node in heard if held[node]]
        joined = merge_all(known) if known else None
        end = effects.pop(len(heard) - 1)
        if held[A] != joined:
            assert end == [Send(A, FETCH)]
            end = answer(read, A, held[A])
        assert end == done(joined, A)
        assert not any(effects) and read.closed and read.on_deadline() == []


def test_minter_gives_the_ticket_even_if_it_is_not_the_first_owner():
    read = started(minter=C)
    assert answer(read, A, OLD) == answer(read, B, OLD) == []
    assert answer(read, C, OLD) == done(OLD, C)


def test_minter_is_asked_again_if_it_may_have_minted_since_its_answer():
    read, later = started(), seen(dot("x", 1), dot("a", 1))
    answer(read, A, OLD)
    assert answer(read, B, later) == [Send(A, FETCH)]
    assert answer(read, C, seen(dot("x", 1), dot("a", 1), dot("a", 2))) == []
    effects = read.on_fetched(A, Fetched([later], True, ticket_at(A, 9)))
    assert effects == [Done(GetOutcome([later], False, (), [ticket_at(A, 9)]))]


@pytest.mark.parametrize(
    "event",
    [
        lambda read: answer(read, A, None, complete=False),
        lambda read: read.on_late(A),
        lambda read: read.on_suspected(A),
        lambda read: read.on_failure(A),
        lambda read: read.on_refused(A, Code.OVERLOADED),
        lambda read: read.on_refused(A, Code.TOO_LONG),
        lambda read: read.on_deadline(),
    ],
)
def test_context_covers_the_minters_own_write_even_if_the_minter_lacks_it(event):
    """It lacks one if it has given the partition away, and got it back from a stale owner."""
    read, lacked = started(), seen(dot("x", 1), dot("a", 1))
    answer(read, A, OLD)
    answer(read, B, lacked)
    assert event(read) == done(lacked, B)


def test_second_ticket_goes_with_all_that_was_read_unless_an_answer_is_later():
    """So racing puts stay rivals while the owners drop an expired key one by one."""
    read = started()
    answer(read, A, None), answer(read, B, OLD)
    assert answer(read, A, None) == done(OLD, A)
    read = started()
    answer(read, A, None), answer(read, B, OLD), read.on_removed(frozenset({B}))
    assert answer(read, B, NEW) + answer(read, A, None) == done(NEW, B)


@pytest.mark.parametrize("doubting", [(A,), (A, B), (A, B, C)])
def test_read_of_all_owners_is_complete_even_if_they_doubt_their_data(doubting):
    read = started(w=3, strict=True)
    effects = [answer(read, node, OLD, complete=node not in doubting) for node in (A, B, C)]
    assert effects == [[], [], done(OLD, A)]


def test_each_key_of_a_batch_gets_its_own_context_and_ticket():
    read = started(fetch=Fetch([b"k"] * 4, [7] * 4, only_clocks=True))
    answer(read, A, OLD, OLD, NEW, None)
    answer(read, B, OLD, NEW, BESIDE, None)
    (end,) = read.on_late(A)
    assert end.outcome.states == [OLD, NEW, BOTH, None]
    assert end.outcome.tickets == [ticket_at(A, 1), ticket_at(B, 2), None, ticket_at(A, 4)]


def test_duplicate_reply_changes_neither_the_context_nor_its_ticket():
    read = started()
    answer(read, A, OLD)
    assert read.on_fetched(A, Fetched([NEW], True, ticket_at(A, 9))) == []
    assert answer(read, B, OLD) == done(OLD, A)


def test_minter_without_a_ticket_leaves_that_to_another_owner():
    read = started()
    read.on_fetched(A, Fetched([OLD]))
    assert answer(read, B, OLD) == done(OLD, B)


@pytest.mark.parametrize("event", ["on_late", "on_suspected", "on_failure"])
@pytest.mark.parametrize("is_first", [False, True])
def test_read_does_not_wait_for_a_minter_that_is_late_or_gone(event, is_first):
    read = started()
    steps = [lambda: answer(read, B, OLD) + answer(read, C, OLD), lambda: getattr(read, event)(A)]
    assert [step() for step in steps[:: -1 if is_first else 1]] == [[], done(OLD, B)]


def test_only_the_lateness_of_the_minter_ends_the_wait_and_only_with_w_owners():
    read = started()
    assert answer(read, B, OLD) == read.on_late(B) == answer(read, C, OLD) == []
    read = started()
    assert answer(read, B, OLD) == read.on_late(A) == read.on_late(C) == []
    assert answer(read, A, OLD) == done(OLD, A)


def test_owner_that_may_have_lost_writes_does_not_count_but_adds_to_the_context():
    read = started()
    assert answer(read, A, OLD) == answer(read, B, NEW, complete=False) == []
    assert answer(read, C, OLD) == [Send(A, FETCH)]
    assert answer(read, A, OLD) == done(NEW, A)


def test_removed_owner_is_replaced_together_with_its_ticket():
    read = started()
    read.on_fetched(A, Fetched([NEW], True, ticket_at(E)))
    assert read.on_removed(frozenset({A})) == [Send(A, FETCH)]
    assert answer(read, B, OLD) == []
    assert answer(read, A, OLD) == done(OLD, A)


@pytest.mark.parametrize("hinted, end", [(None, (OLD, A)), (NEW, (NEW, D)), (BESIDE, (BESIDE, D))])
def test_read_of_too_few_owners_is_degraded_and_includes_the_stand_ins(hinted, end):
    read = started(B, C)
    assert answer(read, A, OLD) == answer(read, D, hinted, complete=False) == []
    assert answer(read, E, None, complete=False) == done(*end, degraded=True)


def test_stand_in_is_ignored_if_w_owners_answer_after_all():
    read = started(B, C)
    assert answer(read, D, NEW, complete=False) == answer(read, A, OLD) == []
    assert answer(read, B, OLD) == done(OLD, A)


def test_read_that_no_node_answers_lets_the_put_go_on_without_a_context():
    assert started().on_deadline() == done(None, None, degraded=True)
    read = started()
    effects = [read.on_failure(node) for node in (A, B, C, D, E)]
    assert effects[-1] == done(None, None, degraded=True)


def test_read_of_doubting_owners_includes_what_a_stand_in_holds():
    read = started()
    answer(read, A, None, complete=False), answer(read, B, None, complete=False)
    answer(read, D, OLD, complete=False), answer(read, E, None, complete=False)
    assert answer(read, C, None) == done(OLD, D)


def test_read_fails_if_too_few_nodes_are_left_for_the_put():
    assert code_of(answer(started(B, C, D, E), A, OLD)) == Code.UNAVAILABLE


def test_strict_read_of_too_few_owners_fails_and_asks_no_stand_in():
    read = started(strict=True)
    assert answer(read, A, OLD) == read.on_failure(B) == []
    assert code_of(read.on_failure(C)) == Code.UNAVAILABLE


def test_read_that_overloaded_owners_refuse_fails_so_that_its_client_tries_again():
    read = started()
    answer(read, A, OLD)
    for node in B, C:
        read.on_refused(node, Code.OVERLOADED)
    answer(read, D, None, complete=False)
    assert code_of(answer(read, E, None, complete=False)) == Code.OVERLOADED


# ---- in a coordinator

CLOCKS = ClientClocks([b"k"])


def fetched(call, clock=OLD):
    return Fetched([clock], True, ticket_at(call.node))


def answer_of(clock, issuer):
    return [GetDone([issuer and ticket_at(issuer)], [KEYS.token(b"k", clock)])]


@pytest.mark.parametrize("clock", [OLD, None])
def test_client_gets_a_whole_context_and_a_ticket_from_w_owners_not_r(clock):
    at = coordinator(r=1, w=3)
    calls = ask(at, CLOCKS)
    assert [call.message for call in calls] == [Fetch([b"k"], [PARTITION], 0, True)] * 3
    *early, last = (reply(at, call, fetched(call, clock)) for call in calls)
    assert early == [[], []] and to_client(last) == answer_of(clock or EMPTY_CLOCK, OWNERS[0])
    assert at.in_flight == at.missed.reads == 0


def test_coordinator_repairs_nothing_after_clocks_have_differed():
    at = coordinator()
    first, second, third = ask(at, CLOCKS)
    reply(at, first, fetched(first, None))
    (again,) = reply(at, second, fetched(second))
    (end,) = reply(at, again, fetched(again, None))
    assert to_client([end]) == answer_of(OLD, first.node)
    assert reply(at, third, fetched(third, NEW)) == []
    assert not any(at.on_tick(tick / 10, WALL) for tick in range(2, 50)) and at.is_idle


def test_coordinator_waits_for_the_minter_only_until_that_is_late():
    at = coordinator()
    _, *others = ask(at, CLOCKS)
    assert [reply(at, call, fetched(call), now=0.001) for call in others] == [[], []]
    out = []
    while not out:
        now = at.wakes_at() + 0.001
        out = at.on_wake(now, WALL, never_heard)
    assert to_client(out) == answer_of(OLD, OWNERS[1]) and now < 0.15


def test_read_takes_its_ticket_from_the_owner_that_mints_in_place_of_a_slow_one():
    at = coordinator()
    at.hedging.lateness.on_late(OWNERS[0], 0.0)
    calls = ask(at, CLOCKS)
    out = [effect for call in calls[::-1] for effect in reply(at, call, fetched(call), now=0.001)]
    assert to_client(out) == answer_of(OLD, OWNERS[1])
    assert [call.node for call in ask(at, put_of(keys=[b"k"]))] == [OWNERS[1]]


@pytest.mark.parametrize("again", [False, True])
def test_overtaken_put_succeeds_once_w_nodes_have_its_rival_and_replaces_nothing_later(again):
    at, put = coordinator(), put_of(keys=[b"k"], put_ids=[bytes(16) + ticket(1)])
    (mint,) = ask(at, replace(put, options=RequestOptions(0, False, again)))
    copies = reply(at, mint, Minted([HELD], [EMPTY_CLOCK]))
    assert all(isinstance(copy, ToNode) for copy in copies)
    assert {copy.node for copy in copies} >= set(OWNERS[1:])
    for copy in copies:
        sent = decode(copy.message.states[0])
        assert sent.versions == decode(HELD).versions
        assert without_marks(sent.clock) == decode(clock_of(HELD)).clock
    (end,) = to_client(reply(at, copies[-1], Merged()))
    context = decode(KEYS.open(b"k", end.contexts[0])).clock
    assert not end.failures and without_marks(context) == decode(EMPTY_CLOCK).clock
