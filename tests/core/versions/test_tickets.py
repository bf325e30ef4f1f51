"""Tests of the tickets that order racing puts without a context (rule overwrites)."""

from dataclasses import replace
from itertools import permutations

import pytest

from dynamo_ray.core.messages.messages import Code, Fetch, Fetched, Merge
from dynamo_ray.core.replica.mint_results import MintedRow, with_few_rivals
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Limits
from dynamo_ray.core.versions.duplicate_puts import mark_of, with_mark
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.tickets import has_seen_all, tickets_from, with_rivals
from dynamo_ray.core.versions.version import EMPTY_CLOCK, clock_of, decode, values
from tests.core.histories import dot, incarnation, seen, shown, state, ticket, version
from tests.core.replica.replicas import (
    FOREIGN,
    NOW,
    OWNED,
    SETTINGS,
    A,
    B,
    C,
    merge_of,
    mint,
    minted,
    put,
    replica,
)

A1, A2, A3, B1, B2, C1 = (dot(name, int(n)) for name, n in "a1 a2 a3 b1 b2 c1".split())
MARK = mark_of(bytes(16), b"resent".ljust(16))


def rival(at, number, issuer="a"):
    return version(at, b"%d" % number)._replace(put_id=ticket(number, issuer))


def read(node, *keys):
    """Return a node's reply to a read of clocks."""
    return node.on_fetch("co", Fetch(keys, [OWNED] * len(keys), only_clocks=True))[-1].message


def plain(value, fetched, **options):
    """Return the mint of a put whose client has read `fetched`."""
    context = fetched.states[0] or CONCURRENT
    return mint(b"k", value, context, (value or b"").ljust(16) + fetched.ticket, **options)


def ask(node, message):
    return minted(node.on_mint("co", message, NOW))


def values_at(node, partition=OWNED):
    return sorted(values(decode(node.maps[partition][b"k"])))


# ---- issuing


def test_each_key_of_each_read_gets_a_higher_ticket():
    node = replica()
    first, second = read(node, *[b"k"] * 300).ticket, read(node, b"k").ticket
    assert [*tickets_from(first, 300), second] == [ticket(n) for n in range(1, 302)]
    assert sorted(tickets_from(first, 301)) == tickets_from(first, 301)


def test_read_of_clocks_sends_no_value_and_waits_for_the_log():
    node = replica()
    node.on_mint("co", mint(b"k", b"secret"), NOW)
    (reply,) = node.on_fetch("co", Fetch([b"k", b"absent"], [OWNED] * 2, only_clocks=True))
    assert reply.message == Fetched([seen(A1), None], True, ticket(1)) and reply.after == 1


def test_tickets_of_another_node_or_run_are_no_rivals():
    node, restarted = replica(), replica()
    restarted.on_incarnation(incarnation(2))
    reads = [read(one, b"k") for one in (node, restarted, replica(B))]
    for number, fetched in enumerate(reads):
        ask(node, plain(b"%d" % number, fetched))
    assert values_at(node) == [b"0", b"1", b"2"]


def test_node_without_an_incarnation_issues_no_ticket():
    node = Replica(A, SETTINGS, [{}, {}], frozenset({OWNED}))
    assert read(node, b"k") == Fetched([None], True, b"")


# ---- the answer that stands for all


@pytest.mark.parametrize(
    "own, joined, expected",
    [
        (None, None, True),
        (seen(A1, B1), seen(A1, B1), True),
        (None, seen(B1), False),
        (seen(B1), seen(B1, B2), False),
        (seen(A1), seen(A1, B2), False),
        (seen(A1, B1), seen(A1, A3, B1), False),
        (seen(A1), with_mark(seen(A1), MARK), True),
    ],
)
def test_answer_may_lack_only_marks(own, joined, expected):
    assert has_seen_all(own, joined) == expected


# ---- rivals


@pytest.mark.parametrize(
    "versions, context, expected",
    [
        ([rival(A1, 9)], seen(A1), seen(A1)),
        ([rival(A1, 9), rival(B1, 1, "b")], seen(A1), seen(A1)),
        ([rival(A1, 4)], CONCURRENT, seen(A1)),
        ([rival(A1, 6)], CONCURRENT, None),
        ([rival(A1, 4), rival(B1, 6)], CONCURRENT, None),
        ([rival(A1, 4, "b"), rival(B1, 6, "b")], CONCURRENT, CONCURRENT),
        ([rival(A1, 4), version(B1, b"had a context")], seen(C1), seen(A1, C1)),
        ([rival(A1, 6)], seen(C1), seen(C1)),
        ([rival(A1, 6), version(C1, b"read, but still there")], seen(C1), seen(C1)),
        ([rival(A1, 6)], with_mark(CONCURRENT, MARK), None),
    ],
)
def test_put_replaces_lower_rivals_and_is_overtaken_by_a_higher_one(versions, context, expected):
    assert with_rivals(state(*versions), context, ticket(5)) == expected


def test_put_also_replaces_what_its_rival_has_replaced_at_an_owner_that_missed_the_rival():
    minter, other = replica(A), replica(B)
    reads = [read(minter, b"k") for _ in range(3)]
    deltas = [ask(minter, plain(b"%d" % n, one)).states[0] for n, one in enumerate(reads)]
    for delta in deltas[0], deltas[2]:
        other.on_merge("co", merge_of(b"k", delta))
    assert other.maps == minter.maps and values_at(other) == [b"2"]


@pytest.mark.parametrize("order", [*permutations(range(3))])
@pytest.mark.parametrize("minter", [A, B], ids=["at the issuer", "elsewhere"])
@pytest.mark.parametrize("last", [b"last", None])
def test_racing_puts_leave_the_one_that_has_read_last(order, minter, last):
    issuer = replica(A)
    node = issuer if minter == A else replica(B)
    node.on_merge("co", merge_of(b"k", put(issuer, b"k", b"old")))
    puts = [plain(value, read(issuer, b"k")) for value in (b"first", b"second", last)]
    for at in order:
        assert not ask(node, puts[at]).codes
    assert [*shown(node.maps[OWNED][b"k"]).values()] == [last or b""]


@pytest.mark.parametrize("has_rival", [False, True])
def test_put_keeps_a_write_with_a_context_that_it_has_not_read(has_rival):
    node = replica()
    put(node, b"k", b"old")
    first, second = read(node, b"k"), read(node, b"k")
    put(node, b"k", b"update")
    if has_rival:
        ask(node, plain(b"first", first))
    reply = ask(node, plain(b"second", second))
    assert values_at(node) == [b"second", b"update"]
    assert not decode(reply.contexts[0]).clock.covers(A2)


def test_thousand_racing_puts_need_no_room_for_siblings():
    node = replica(settings=replace(SETTINGS, limits=Limits(siblings=2)))
    put(node, b"k", b"unread", CONCURRENT)
    puts = [plain(b"%d" % n, Fetched([None], True, ticket(n))) for n in range(1000)]
    assert not any(ask(node, one).codes for one in puts[::2] + puts[1::2])
    assert values_at(node) == [b"999", b"unread"]
    stranger = plain(b"stranger", read(replica(B), b"k"))
    assert ask(node, stranger).codes == [Code.TOO_MANY_SIBLINGS]


def test_put_with_a_ticket_and_a_malformed_context_is_refused():
    node = replica()
    put(node, b"k", b"v")
    assert ask(node, plain(b"w", Fetched([b"?"], True, ticket(1)))).codes == [Code.INVALID_CONTEXT]


# ---- overtaken puts


@pytest.mark.parametrize("again", [False, True])
def test_overtaken_put_changes_nothing_and_returns_the_whole_state_once_that_is_logged(again):
    node = replica()
    early, late = read(node, b"k"), read(node, b"k")
    put(node, b"k", b"beside", CONCURRENT)
    ask(node, plain(b"winner", late))
    held, dots = node.maps[OWNED][b"k"], node.dots.last[:]
    for _ in range(2):
        (reply,) = node.on_mint("co", replace(plain(b"loser", early), again=again), NOW)
        assert (reply.message.states, reply.message.clocks) == ([held], [EMPTY_CLOCK])
        assert not reply.message.codes and reply.after == node.queue.last == 2
    assert node.maps[OWNED][b"k"] == held and node.dots.last == dots


def test_overtaken_put_at_a_stand_in_adds_a_hint_for_its_owner():
    issuer, stand_in = replica(A), replica(C)
    early, late = read(issuer, b"k"), read(issuer, b"k")
    ask(stand_in, plain(b"winner", late, hint_for=A, partition=FOREIGN))
    held = stand_in.maps[FOREIGN][b"k"]
    reply = ask(stand_in, plain(b"loser", early, hint_for=B, partition=FOREIGN))
    assert (reply.states, reply.contexts) == ([held], [EMPTY_CLOCK])
    assert stand_in.hints.of(b"k") == A + B and values_at(stand_in, FOREIGN) == [b"winner"]


def test_resend_of_a_put_that_a_rival_has_replaced_is_recognised():
    node = replica()
    early, late = plain(b"early", read(node, b"k")), plain(b"late", read(node, b"k"))
    first = ask(node, early)
    ask(node, late)
    assert ask(node, replace(early, again=True)).contexts == first.contexts
    assert values_at(node) == [b"late"] and node.recognised == 1


def test_resend_at_a_node_that_has_forgotten_all_cannot_undo_the_update_of_its_value():
    one, other = replica(A), replica(B)
    pending = plain(b"pending", read(one, b"k"))
    ask(one, pending)
    other.on_merge("co", Merge([b"k"], [OWNED], [done := put(one, b"k", b"done")]))
    delta = ask(other, replace(pending, again=True)).states[0]
    assert b"done" in values_at(other) and b"done" in values(decode(merge(done, delta)))
    assert not decode(clock_of(delta)).clock.covers(A2)


def test_reply_has_room_for_only_a_few_large_rivals():
    rows = [MintedRow(Code.OK, b"large", EMPTY_CLOCK)] * 4 + [MintedRow(Code.OK, b"delta", b"own")]
    found = with_few_rivals([b"a", b"b", b"a", b"c", b"d"], rows, 9)
    assert [row.state for row in found] == [b"large", b"large", b"", None, b"delta"]
    assert found[3].code == Code.OVERLOADED
