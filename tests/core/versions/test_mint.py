"""Tests of which versions a mint replaces: published examples, laws and a reference model."""

import pytest
from hypothesis import given

from dynamo_ray.core.versions.clock import Clock, Dot, join
from dynamo_ray.core.versions.merge import merge, merge_all
from dynamo_ray.core.versions.mint import (
    CONCURRENT,
    _mint_by_merge,
    mint,
    own_dot,
    retry_context,
    stored_put_id,
)
from dynamo_ray.core.versions.version import (
    Kind,
    MalformedStateError,
    clock_of,
    decode,
    decode_clock,
    is_simple,
    siblings,
)
from tests.core.histories import (
    History,
    body,
    dot,
    histories,
    incarnation,
    node_id,
    seen,
    shown,
    state,
    version,
    writer,
)

A1, A2, A3 = dot("a", 1), dot("a", 2), dot("a", 3)
B1, C1 = dot("b", 1), dot("c", 1)


def put(held: bytes | None, at: Dot, context: bytes, value: bytes) -> bytes:
    return mint(held, at, context, body(value)).state


# Test vectors from dvvset.erl, adapted to our dots.


def test_put_with_the_current_context_replaces_the_held_version() -> None:
    a0 = put(None, A1, CONCURRENT, b"v1")
    a1 = put(a0, A2, clock_of(a0), b"v2")
    assert a1 == state(version(A2, b"v2"), also_seen=[A1])
    assert put(a1, B1, clock_of(a1), b"v3") == state(version(B1, b"v3"), also_seen=[A1, A2])


def test_put_with_an_older_context_keeps_later_versions() -> None:
    a0 = put(None, A1, CONCURRENT, b"v1")
    a1 = put(a0, A2, clock_of(a0), b"v2")
    at_b = put(a1, B1, clock_of(a0), b"v4")
    assert at_b == state(version(A2, b"v2"), version(B1, b"v4"), also_seen=[A1])
    at_a = put(a1, A3, clock_of(a0), b"v5")
    assert at_a == state(version(A2, b"v2"), version(A3, b"v5"), also_seen=[A1])


def test_put_with_a_context_replaces_only_versions_that_were_read() -> None:
    first = put(None, A1, CONCURRENT, b"v1")
    peters = clock_of(first)
    both = put(first, A2, CONCURRENT, b"v2")
    assert shown(both) == {A1: b"v1", A2: b"v2"}
    assert put(both, A3, peters, b"v3") == state(
        version(A2, b"v2"), version(A3, b"v3"), also_seen=[A1]
    )


def test_version_history_matches_figure_3_of_the_dynamo_paper() -> None:
    """Sx writes D1 and D2. Sy and Sz concurrently write D3 and D4. Sx reconciles both as D5."""
    sx1, sx2, sx3, sy1, sz1 = dot("x", 1), dot("x", 2), dot("x", 3), dot("y", 1), dot("z", 1)
    d1 = put(None, sx1, CONCURRENT, b"D1")
    d2 = put(d1, sx2, clock_of(d1), b"D2")
    assert clock_of(d2) == seen(sx1, sx2)
    d3, d4 = put(d2, sy1, clock_of(d2), b"D3"), put(d2, sz1, clock_of(d2), b"D4")
    assert clock_of(d3) == seen(sx1, sx2, sy1)
    assert clock_of(d4) == seen(sx1, sx2, sz1)
    both = merge(d3, d4)
    assert shown(both) == {sy1: b"D3", sz1: b"D4"}
    assert clock_of(both) == seen(sx1, sx2, sy1, sz1)
    d5 = put(both, sx3, clock_of(both), b"D5")
    assert shown(d5) == {sx3: b"D5"}
    assert clock_of(d5) == seen(sx1, sx2, sx3, sy1, sz1)
    assert merge(d5, d3) == merge(d4, d5) == d5


def test_clocks_are_ordered_correctly_in_a_branching_history() -> None:
    """Three puts branch from one base version. One branch is extended and merged with another."""
    base = put(None, dot("r", 1), CONCURRENT, b"A")
    b, b2, b3 = (put(base, dot(n, 1), clock_of(base), n.encode()) for n in "abz")
    c = put(b, dot("c", 1), clock_of(b), b"C")
    d = put(merge(c, b2), dot("d", 1), clock_of(merge(c, b2)), b"D")

    def less(one: bytes, other: bytes) -> bool:
        return one != other and decode(other).clock.includes(decode(one).clock)

    assert all(less(*pair) for pair in [(base, b), (base, c), (b, c), (b, d), (b2, d), (base, d)])
    assert not any(less(*p) for p in [(b2, c), (b, b2), (b2, b), (base, base), (d, b2), (b3, d)])


# The three modes of a put (rule put-modes), and the returned context (rule minimal-contexts).


def test_put_with_the_clock_of_a_state_replaces_all_its_versions() -> None:
    held = state(version(B1, b"x"), version(C1, b"y"))
    minted = mint(held, A1, clock_of(held), body(b"new"))
    assert minted.state == state(version(A1, b"new"), also_seen=[B1, C1])
    assert minted.context == clock_of(minted.state)


def test_put_with_the_empty_context_adds_a_sibling() -> None:
    held = state(version(B1, b"x"), version(C1, b"y"))
    minted = mint(held, A1, CONCURRENT, body(b"new"))
    assert shown(minted.state) == {B1: b"x", C1: b"y", A1: b"new"}
    assert minted.context == seen(A1)


def test_context_returned_by_a_put_covers_no_unseen_versions() -> None:
    """v1 and v2 are siblings. A put with the context returned for v2 must not replace v1."""
    first = put(None, A1, CONCURRENT, b"v1")
    second = mint(first, A2, CONCURRENT, body(b"v2"))
    assert second.context == seen(A2)  # does not cover A1
    third = put(second.state, A3, second.context, b"v3")
    assert shown(third) == {A1: b"v1", A3: b"v3"}


def test_put_supersedes_a_version_in_its_context_even_if_that_version_arrives_later() -> None:
    ahead = put(None, A1, seen(B1), b"new")
    late = state(version(B1, b"old"))
    assert shown(merge(ahead, late)) == {A1: b"new"}


def test_malformed_context_is_refused() -> None:
    for wrong in (b"x", state(version(A1, b"v"))):
        with pytest.raises(MalformedStateError):
            mint(state(version(B1, b"v")), A1, wrong, body(b"v"))


@pytest.mark.parametrize("rounds", [50])
def test_siblings_stay_bounded_if_puts_with_and_without_a_causal_context_alternate(
    rounds: int,
) -> None:
    """With a single version vector for all siblings, each round would add a sibling."""
    held, mine = put(None, A1, CONCURRENT, b"0"), clock_of(put(None, A1, CONCURRENT, b"0"))
    for i in range(rounds):
        at = own_dot(held, writer("a")[:22])
        assert at is not None
        step = mint(held, Dot(at.writer, at.counter + 1), mine, body(b"rmw%d" % i))
        blind = mint(
            step.state, Dot(at.writer, at.counter + 2), clock_of(step.state), body(b"blind%d" % i)
        )
        held, mine = blind.state, step.context
        assert siblings(held) == 1
        held = mint(held, Dot(at.writer, at.counter + 3), mine, body(b"old%d" % i)).state
        assert siblings(held) == 2
        mine = clock_of(held)
    assert len(held) < 300


def test_two_writers_with_own_contexts_leave_at_most_two_siblings() -> None:
    held: bytes | None = None
    contexts = [CONCURRENT, CONCURRENT]
    for i in range(1, 101):
        minted = mint(held, Dot(writer("a"), i), contexts[i % 2], body(b"%d" % i))
        held, contexts[i % 2] = minted.state, minted.context
        assert siblings(held) <= 2


# Retries (rule known-outcomes).


def test_stored_id_of_a_put_without_a_ticket_depends_on_every_field() -> None:
    one = stored_put_id(b"i" * 16, b"v", CONCURRENT, 0)
    others = [
        stored_put_id(b"j" * 16, b"v", CONCURRENT, 0),
        stored_put_id(b"i" * 16, b"w", CONCURRENT, 0),
        stored_put_id(b"i" * 16, None, CONCURRENT, 0),
        stored_put_id(b"i" * 16, b"", CONCURRENT, 0),
        stored_put_id(b"i" * 16, b"v", seen(A1), 0),
        stored_put_id(b"i" * 16, b"v", CONCURRENT, 1),
        stored_put_id(b"i" * 16, b"", CONCURRENT + b"v", 0),
    ]
    assert one == stored_put_id(b"i" * 16, b"v", CONCURRENT, 0)
    assert len({one, *others}) == 8 and len(one) == 16


def test_context_returned_to_a_retry_is_that_of_the_first_attempt() -> None:
    held = state(version(B1, b"x"), version(C1, b"beside"))
    for context in CONCURRENT, seen(B1):
        assert retry_context(A1, context) == mint(held, A1, context, body(b"v")).context


def test_lookup_of_a_nodes_latest_write_in_a_vector_clock_ranks_epoch_above_counter() -> None:
    prefix = node_id("a") + incarnation(1)
    held = state(
        version(dot("a", 1, key_epoch=2), b"v"), version(dot("b", 7), b"w"), also_seen=[A1, A2, A3]
    )
    assert own_dot(held, prefix) == dot("a", 1, key_epoch=2)
    assert own_dot(state(version(A2, b"v"), also_seen=[A1]), prefix) == A2
    assert own_dot(state(version(B1, b"v")), prefix) is None
    assert own_dot(state(version(B1, prefix + b" in a value")), prefix) is None
    assert own_dot(None, prefix) is None


# Algebraic laws.


@pytest.mark.extended
@given(histories)
def test_versions_match_the_reference_model_in_random_histories(history: History) -> None:
    for held, twin in history.states:
        history.check(held, twin)


@pytest.mark.extended
@given(histories)
def test_optimized_put_creates_the_same_version_as_a_put_by_full_merge(history: History) -> None:
    for held, at, context, content in history.mints:
        assert mint(held, at, context, content) == _mint_by_merge(held, at, context, content)


@pytest.mark.extended
@given(histories)
def test_clock_after_a_put_joins_old_clock_put_context_and_new_version(history: History) -> None:
    for held, at, context, content in history.mints:
        before = decode(held).clock if held is not None else Clock()
        used = decode_clock(context)
        if held is not None and context == CONCURRENT and content.kind == Kind.TOMBSTONE:
            for one in decode(held).versions:
                used = used.with_dot(one.dot) if one.kind == Kind.TOMBSTONE else used
        minted = mint(held, at, context, content)
        assert decode(minted.state).clock == join(before, used).with_dot(at)
        assert decode_clock(minted.context) == used.with_dot(at)
        kept = shown(minted.state).keys() - {at}
        assert kept == {one for one in shown(held) if not used.covers(one)}
        assert shown(minted.state)[at] == content.payload


@pytest.mark.extended
@given(histories)
def test_merging_only_the_deltas_of_all_puts_gives_the_same_result_as_merging_full_states(
    history: History,
) -> None:
    """This holds in any order, so a put can replicate its delta instead of the whole state."""
    states = [held for held, _ in history.states]
    deltas = [mint(*one).delta for one in history.mints]
    if deltas:
        assert merge_all(deltas[::-1]) == merge_all(deltas + states)


@pytest.mark.extended
@given(histories)
def test_vector_clock_lookup_finds_the_last_write_by_each_incarnation_of_a_node(
    history: History,
) -> None:
    for held, _ in history.states[-4:]:
        for name in "abc":
            for run in range(1, history.runs + 1):
                prefix = node_id(name) + incarnation(run)
                own = [Dot(w, n) for w, n in decode(held).clock.vector.items() if w[:22] == prefix]
                assert own_dot(held, prefix) == max(own, default=None)
        assert is_simple(held) <= (siblings(held) == 1)
