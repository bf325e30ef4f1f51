"""Tests of the rule effect-once, on three real replicas and the state machines of puts and gets."""

from dataclasses import replace
from itertools import permutations
from math import inf

import pytest

from dynamo_ray.core.coordination.put import Put
from dynamo_ray.core.coordination.routing import Route
from dynamo_ray.core.messages.effects import Done
from dynamo_ray.core.messages.messages import Code, Mint
from dynamo_ray.core.settings import Limits, Settings
from dynamo_ray.core.versions.duplicate_puts import (
    MAX_IDLE_MARKS,
    Seen,
    mark_of,
    marked_puts,
    normalize_marks,
    replaced_mark,
    replaced_puts,
    value_versions,
    visible_state,
    with_mark,
)
from dynamo_ray.core.versions.merge import merge_all
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.taking_effect import (
    read_quorum_without_marks,
    report_quorum,
    with_read_marks,
)
from dynamo_ray.core.versions.version import clock_of, decode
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
    replica,
)

KEY = b"job"


class Owners:
    def __init__(self, settings=SETTINGS):
        self.nodes = {node: replica(node, settings) for node in (A, B, C)}

    def state(self, node):
        return self.nodes[node].maps[OWNED].get(KEY)

    def ask(self, node, message):
        at = self.nodes[node]
        handle = at.on_mint if isinstance(message, Mint) else at.on_merge
        reply = handle("coordinator", message, NOW)[-1].message
        at.on_persisted(at.queue.last)
        return reply

    def write(self, value, context, minter, *others):
        """Mint a write, give copies to `others`, and return its context."""
        minted = self.ask(minter, mint(KEY, value, context, put_id=value[:16]))
        for node in others:
            self.ask(node, merge_of(KEY, minted.states[0]))
        return minted.clocks[0]

    def attempt(
        self, value, nodes, again=False, context=None, w=2, strict=False, age_ms=inf, **more
    ):
        """Coordinate an attempt whose minter is the first of `nodes`. Other owners are down."""
        message = mint(KEY, value, context, put_id=value)
        message = replace(message, again=again, overwrites=context is None)
        down = frozenset(self.nodes) - set(nodes)
        put = Put(message, Route((*nodes, *sorted(down)), (), down), w, strict, **more)
        effects = put.start()
        while not isinstance(effect := effects.pop(0), Done):
            if effect.node in down:
                effects += put.on_failure(effect.node, False, effect.message)
            elif isinstance(effect.message, Mint):
                effects += put.on_minted(effect.node, self.ask(effect.node, effect.message), age_ms)
            else:
                reply = self.ask(effect.node, effect.message)
                effects += put.on_merged(effect.node, reply, effect.message, age_ms)
        return effect.outcome

    def put(self, value, nodes, **options):
        """Make an attempt, and the second put if it needs one. Return the last outcome."""
        first = self.attempt(value, nodes, **options)
        if not first.unfinished:
            return first
        return self.attempt(value, nodes, context=first.contexts[0], w=options.get("w", 2))

    def shown(self, *nodes):
        state = visible_state(merge_all(list(filter(None, map(self.state, nodes)))), NOW)
        return sorted(version.payload for version in value_versions(state))

    def settled(self):
        for one, other in [*permutations(self.nodes, 2)] * 2:
            if state := self.state(one):
                self.ask(other, merge_of(KEY, state))
        return self.shown(A, B, C)


def with_old(context, *holders, settings=SETTINGS):
    owners = Owners(settings)
    owners.write(b"old", context, *(holders or (A, B, C)))
    return owners


@pytest.mark.parametrize("n", range(1, 8))
def test_reports_overlap_every_read_without_a_marker_and_are_no_more(n):
    assert read_quorum_without_marks(n) + report_quorum(n) == n + 1
    assert 2 * read_quorum_without_marks(n) in (n + 1, n + 2)


@pytest.mark.parametrize("now_ms", [NOW, NOW + 1])
@pytest.mark.parametrize("context, is_marked", [(None, True), (CONCURRENT, False)])
def test_read_marks_only_puts_without_a_context_from_its_date_on(now_ms, context, is_marked):
    node = replica()
    node.on_mint("coordinator", mint(KEY, b"v", context), now_ms)
    state = node.maps[OWNED][KEY]
    (version,) = decode(state).versions
    assert abs(version.wall_ms - now_ms) <= 1
    marked = with_read_marks(state, since_ms=NOW)
    assert marked_puts(decode(marked).clock) == ({version.put_id} if is_marked else set())
    assert with_read_marks(marked) == marked and with_read_marks(state, NOW + 1) == state


@pytest.mark.parametrize("minter", [A, B, C])
def test_node_that_never_held_a_put_recognises_it_by_the_marker_of_a_read(minter):
    owners = with_old(None)
    owners.write(b"pending", None, A)
    owners.write(b"done", clock_of(with_read_marks(owners.state(A))), minter, B, C)
    assert not owners.put(b"pending", (B, C), again=True).spared
    assert owners.shown(B, C) == owners.settled() == [b"done"]


@pytest.mark.parametrize("has_update", [False, True], ids=["holds the put", "has replaced it"])
@pytest.mark.parametrize("w", [1, 2])
def test_resend_spares_a_version_with_a_context(has_update, w):
    owners = with_old(None)
    context = owners.write(b"pending", None, A, C)  # a read of these two has no marker
    owners.write(b"done", context, A, B, *[C] * has_update)
    assert not owners.put(b"pending", (B, C), again=True, w=w).spared
    assert owners.shown(B, C) == owners.settled() == [b"done"]


@pytest.mark.parametrize("w", [1, 2])
def test_resend_replaces_an_older_value_with_a_context_by_a_second_put(w):
    owners = with_old(CONCURRENT)
    first = owners.attempt(b"new", (B, C), again=True, w=w)
    assert first.unfinished == (0,) and owners.shown(B) == [b"new", b"old"]
    second = owners.attempt(b"new", (B, C), context=first.contexts[0])
    assert owners.shown(B) == owners.shown(C) == owners.settled() == [b"new"]
    owners.write(b"next", second.contexts[0], B)
    assert [version.payload for version in decode(owners.state(B)).versions] == [b"next"]


def test_resend_over_a_value_without_a_context_needs_no_second_put():
    owners = with_old(None)
    assert not owners.attempt(b"new", (B, C), again=True).unfinished
    assert owners.shown(B) == owners.shown(C) == [b"new"]


def test_first_attempt_replaces_a_value_with_a_context_at_once():
    owners = with_old(CONCURRENT)
    assert not owners.attempt(b"new", (A, B)).unfinished and owners.shown(A) == [b"new"]


def test_resend_overwrites_a_key_that_has_no_room_for_siblings():
    owners = with_old(CONCURRENT, settings=Settings(partitions=2, limits=Limits(siblings=1)))
    assert not owners.put(b"new", (B, C), again=True).failures
    assert owners.settled() == [b"new"]


def test_repeated_second_put_adds_no_version():
    owners = with_old(CONCURRENT, B, C)
    context = owners.attempt(b"new", (A, B)).contexts[0]
    owners.attempt(b"new", (A, B), context=context)
    before = decode(owners.state(A)).versions
    owners.attempt(b"new", (A, B), context=context, again=True)
    assert decode(owners.state(A)).versions == before and owners.settled() == [b"new"]


def test_second_put_replaces_a_survivor_that_has_reached_its_minter_meanwhile():
    owners = with_old(None, B, C)
    context = owners.attempt(b"new", (A, B)).contexts[0]
    assert owners.settled() == [b"new", b"old"]
    owners.attempt(b"new", (A, B), context=context)
    assert owners.shown(A) == [b"new"]


@pytest.mark.parametrize("is_update_first", [False, True])
@pytest.mark.parametrize("minters", [*permutations((A, B, C), 2)])
def test_second_put_is_hidden_by_a_write_that_saw_only_the_first(is_update_first, minters):
    owners = with_old(None, B, C)
    second = owners.attempt(b"pending", (A, B)).contexts[0]
    owners.ask(C, merge_of(KEY, owners.state(B)))
    read = clock_of(owners.state(B))
    steps = [
        lambda: owners.attempt(b"pending", minters, context=second),
        lambda: owners.write(b"done", read, *minters),
    ]
    for step in steps[:: -1 if is_update_first else 1]:
        step()
    assert owners.shown(*minters) == owners.settled() == [b"done"]


def overtaken(context, settings=SETTINGS):
    """Return owners of which B has an old value, and a write that has replaced "pending"."""
    owners = with_old(None, B, C, settings=settings)
    owners.write(b"pending", None, A)
    owners.write(b"done", context and clock_of(with_read_marks(owners.state(A))), A, B)
    return owners


@pytest.mark.parametrize("strict", [False, True])
def test_put_that_cannot_tell_its_successor_from_an_older_value_keeps_both_and_says_so(strict):
    owners = overtaken(context=True)
    outcome = owners.put(b"pending", (B, C), again=True, strict=strict)
    assert [one.code for one in outcome.failures] == [Code.UNKNOWN] * strict
    assert bool(outcome.spared) == bool(outcome.contexts[0]) == (not strict)
    assert owners.settled() == [b"done", b"old"]


def test_put_that_a_write_without_a_context_has_replaced_still_overwrites_older_values():
    owners = overtaken(context=None)
    assert not owners.put(b"pending", (A, B), again=True).spared
    assert owners.settled() == [b"pending"]


@pytest.mark.parametrize("doubts", [False, True])
def test_resend_that_too_few_owners_have_reported_on_spares_a_value_with_a_context(doubts):
    owners = with_old(CONCURRENT)
    owners.nodes[C].doubted = frozenset({OWNED})
    assert owners.put(b"new", (B, C) if doubts else (B,), again=True, w=1).spared == (0,)
    assert owners.settled() == [b"new", b"old"]


def test_first_attempt_needs_no_more_reports_than_its_quorum():
    owners = with_old(CONCURRENT, B, C)
    owners.nodes[A].doubted = owners.nodes[B].doubted = frozenset({OWNED})
    assert not owners.put(b"new", (A, B)).spared and owners.settled() == [b"new"]


def copy(node, later_s, partition=OWNED):
    """Let `node` copy a partition, and `later_s` pass."""
    node.owned, node.doubted = frozenset({OWNED, FOREIGN}), frozenset({partition})
    node.on_tick(-1000, frozenset())
    node.doubted = frozenset()
    node.on_tick(0, frozenset())
    node.on_tick(1000 * later_s, frozenset())


@pytest.mark.parametrize("new_owner", [B, C])
@pytest.mark.parametrize(
    "partition, later_s, age_ms, is_spared",
    [
        (OWNED, 1, 999, False),
        (OWNED, 1, 1000, True),
        (OWNED, 0, 1, True),
        (OWNED, 99, inf, True),
        (OWNED, 100, inf, False),
        (FOREIGN, 1, inf, False),
    ],
)
def test_owner_that_has_copied_the_key_since_a_put_began_cannot_vouch_for_its_resend(
    new_owner, partition, later_s, age_ms, is_spared
):
    owners = with_old(CONCURRENT)
    copy(owners.nodes[new_owner], later_s, partition)
    assert bool(owners.put(b"new", (B, C), again=True, age_ms=age_ms).spared) == is_spared


@pytest.mark.parametrize("nodes", [*permutations((A, B, C))])
def test_resend_replaces_an_older_value_if_the_other_owners_vouch_for_it(nodes):
    owners = with_old(CONCURRENT)
    copy(owners.nodes[C], 1)
    assert not owners.put(b"new", nodes, again=True).spared and owners.settled() == [b"new"]


@pytest.mark.parametrize("nodes", [(B, C), (C, B)])
@pytest.mark.parametrize("holders", [[C], [B], [B, C]])
def test_resend_spares_its_successor_if_a_new_owner_has_taken_the_place_of_a_witness(
    nodes, holders
):
    owners = Owners()
    context = owners.write(b"pending", None, A, B)  # a read of these two has no marker
    owners.nodes[B] = replica(B)
    copy(owners.nodes[B], 1)
    owners.write(b"done", context, A, *holders)
    owners.put(b"pending", nodes, again=True, age_ms=2000)
    assert b"done" in owners.shown(B, C) and b"done" in owners.settled()


@pytest.mark.parametrize("later_ms", [2, 10**6])
def test_markers_of_later_updates_do_not_let_a_late_first_attempt_undo_a_write(later_ms):
    owners = Owners()
    owners.attempt(b"pending", (B, C), again=True)
    owners.write(b"done", clock_of(with_read_marks(owners.state(B), inf)), B, C)
    state = owners.state(B)
    for number in range(2 * MAX_IDLE_MARKS):
        mark = mark_of(bytes(16), b"%16d" % number, Seen.WITH_CONTEXT)
        state = with_mark(state, mark._replace(counter=NOW + later_ms))
    owners.ask(A, merge_of(KEY, normalize_marks(state)))
    owners.attempt(b"pending", (A, B, C))
    assert owners.settled() == [b"done"]


def test_markers_of_resent_puts_leave_room_for_newer_ones():
    state = with_old(None).state(A)
    for number in range(MAX_IDLE_MARKS):
        mark = mark_of(bytes(16), b"%16d" % number, Seen.READ)
        state = with_mark(state, mark._replace(counter=2 * number + 1))
    newer = [b"newer %10d" % number for number in range(MAX_IDLE_MARKS)]
    for number, put_id in enumerate(newer):
        state = with_mark(state, replaced_mark(put_id, NOW + number))
    kept = marked_puts(decode(normalize_marks(state)).clock)
    assert kept == {*newer[32:], *(b"%16d" % number for number in range(32, 64))}


@pytest.mark.parametrize("count, is_spared", [(MAX_IDLE_MARKS - 1, False), (MAX_IDLE_MARKS, True)])
def test_resend_spares_a_value_whose_markers_may_have_displaced_its_own(count, is_spared):
    owners = with_old(CONCURRENT)
    state = owners.state(A)
    for number in range(count):
        state = with_mark(state, mark_of(bytes(16), b"%16d" % number))
    for node in owners.nodes:
        owners.ask(node, merge_of(KEY, state))
    assert bool(owners.put(b"new", (B, C), again=True).spared) == is_spared


@pytest.mark.parametrize("others_ms, stays", [(NOW - 1, True), (NOW + 1, False)])
def test_marker_of_a_replaced_put_is_displaced_only_by_later_ones(others_ms, stays):
    state = with_mark(with_old(None).state(A), replaced_mark(b"p" * 16, NOW))
    for number in range(MAX_IDLE_MARKS):
        state = with_mark(state, replaced_mark(b"%16d" % number, others_ms))
    assert (b"p" * 16 in replaced_puts(decode(normalize_marks(state)).clock)) == stays


def test_owner_reports_a_replaced_put_even_if_it_must_not_hide_it():
    owners = Owners()
    other = owners.write(b"other", None, B, C)
    context = owners.write(b"pending", None, A, C)
    minted = owners.ask(B, replace(mint(KEY, b"pending", put_id=b"pending"), again=True))
    owners.write(b"done", context, A, C)
    assert decode(minted.states[0]).clock.includes(decode(other).clock)
    assert owners.put(b"pending", (B, C), again=True).spared == (0,)
    assert b"done" in owners.settled()


def test_resend_sends_no_value_that_it_spares():
    owners = Owners()
    owners.write(bytes(10_000), CONCURRENT, A, B, C)
    cut_reports(owners, A, B, C)
    ask, sizes = owners.ask, []

    def measured(node, message):
        sizes.append(len(repr(reply := ask(node, message))))
        return reply

    owners.ask = measured
    assert owners.attempt(b"new", (B, C), again=True).unfinished
    assert not owners.put(b"new", (B, C), again=True).spared
    assert max(sizes) < 5000 and owners.settled() == [b"new"]


def test_resend_replaces_a_value_with_a_context_that_only_its_minter_has():
    owners = with_old(CONCURRENT, B, A)
    assert not owners.put(b"new", (B, C), again=True).spared
    assert owners.shown(B, C) == owners.settled() == [b"new"]


def reply_to(owners, put, send):
    reply = owners.ask(send.node, send.message)
    if isinstance(send.message, Mint):
        return put.on_minted(send.node, reply)
    return put.on_merged(send.node, reply, send.message)


@pytest.mark.parametrize("is_first_refused", [False, True])
@pytest.mark.parametrize("w", [1, 2])
@pytest.mark.parametrize("order", [*permutations(range(3))])
def test_hedge_that_has_spared_waits_for_the_report_of_its_minter(is_first_refused, w, order):
    owners = with_old(CONCURRENT, B)
    put = Put(replace(mint(KEY, None), overwrites=True), Route((A, B, C), ()), w)
    (first,), (hedge,) = put.start(), put.on_late(A)
    if is_first_refused:
        assert not put.on_refused(A, Code.EXPIRED, first.message)
    copies = reply_to(owners, put, hedge)
    (done,) = [effect for at in order for effect in reply_to(owners, put, copies[at])]
    assert done.outcome.unfinished == (0,)


def cut_reports(owners, *nodes):
    for node in nodes:
        owners.nodes[node]._limits = replace(SETTINGS.limits)
        object.__setattr__(owners.nodes[node]._limits, "batch_bytes", 1)


@pytest.mark.parametrize("again", [False, True])
def test_owner_whose_report_has_no_values_still_protects_a_successor(again):
    owners = with_old(None, B)
    context = owners.write(b"pending", None, A)
    owners.write(b"done", clock_of(with_read_marks(owners.state(A))) if again else context, B)
    cut_reports(owners, B)
    assert owners.put(b"pending", (C if again else A, B), again=again).spared == (0,)
    assert b"done" in owners.settled()


@pytest.mark.parametrize("context", [None, CONCURRENT])
def test_put_replaces_what_a_bare_clock_stands_for(context):
    owners = with_old(context, B, C)
    cut_reports(owners, B)
    assert not owners.put(b"new", (A, B)).spared and owners.settled() == [b"new"]


def hedged_and_replaced():
    """Return owners of which only A has the first version of "old", and B and C two successors."""
    owners = Owners()
    owners.write(b"old", None, A)
    context = owners.attempt(b"old", (B, C), again=True).contexts[0]
    return owners, [owners.write(value, context, A, B, C) for value in (b"phone", b"laptop")]


@pytest.mark.parametrize("has_spread, minter", [(True, A), (True, B), (False, A)])
def test_hidden_duplicate_stays_hidden_if_two_copies_each_have_a_newer_write(has_spread, minter):
    owners, (phone, laptop) = hedged_and_replaced()
    if has_spread:
        owners.settled()
    copy = owners.state(B)
    owners.write(b"phone 2", phone, minter)
    stale = replica(C)
    stale.on_merge("coordinator", merge_of(KEY, copy))
    stale.on_mint("coordinator", mint(KEY, b"laptop 2", laptop, put_id=b"2"), NOW)
    owners.ask(minter, merge_of(KEY, stale.maps[OWNED][KEY]))
    assert owners.settled() == [b"laptop 2", b"phone 2"]


@pytest.mark.parametrize("context, stays", [(None, True), (CONCURRENT, False)])
def test_later_put_drops_a_hidden_duplicate_only_if_that_had_a_context(context, stays):
    owners = Owners()
    owners.write(b"old", context, A)
    resent = owners.attempt(b"old", (B, C), again=True, context=context).contexts[0]
    owners.write(b"newer", owners.write(b"new", resent, A, B, C), A, B, C)
    assert owners.shown(A) == [b"newer"]
    assert len(decode(owners.state(A)).versions) == 1 + stays


def test_node_that_hides_a_duplicate_tells_the_other_owners():
    owners, _ = hedged_and_replaced()
    assert [node.has_corrections for node in owners.nodes.values()] == [True, False, False]
    owners = Owners()
    owners.write(b"old", None, A)
    owners.attempt(b"old", (B, C), again=True)
    owners.ask(A, merge_of(KEY, owners.state(B)))
    assert not owners.nodes[A].has_corrections
    owners.write(b"new", clock_of(owners.state(B)), C, A)
    assert owners.nodes[A].has_corrections


def test_second_put_is_hidden_by_a_successor_although_it_replaces_another_value():
    owners = with_old(None, B, C)
    second = owners.attempt(b"pending", (A, B)).contexts[0]
    read = clock_of(owners.state(A))  # which has not seen "old"
    owners.settled()
    owners.write(b"done", read, A, B, C)
    owners.attempt(b"pending", (B, C), context=second)
    assert owners.settled() == [b"done"]
