"""Tests that a chain of puts, each with the context of the last, keeps its context small."""

import pytest

from dynamo_ray.core.versions.mint import CONCURRENT, MAX_EXTRA_DOTS
from dynamo_ray.core.versions.version import decode, values
from tests.core.replica.replicas import NOW, OWNED, A, B, merge_of, mint, minted, put, replica

PUTS = 10 * MAX_EXTRA_DOTS


def follow(context, value, minter, *others):
    """Put `value`, give copies to `others`, and return the next context."""
    reply = minted(minter.on_mint("co", mint(b"k", value, context, value), NOW))
    for node in others:
        node.on_merge("co", merge_of(b"k", reply.states[0]))
    assert len(reply.contexts[0]) < 500
    return reply.contexts[0]


def values_at(node):
    return sorted(values(decode(node.maps[OWNED][b"k"])))


@pytest.mark.parametrize("replaces", [False, True])
def test_chain_stays_small_and_keeps_the_write_of_another_program(replaces):
    minter, other = replica(A), replica(B)
    context = follow(CONCURRENT, b"first", minter, other)
    follow(context if replaces else CONCURRENT, b"theirs", minter, other)
    for number in range(PUTS):
        context = follow(context, b"%d" % number, minter, other)
        assert values_at(minter) == values_at(other) == [b"%d" % number, b"theirs"]


def test_two_chains_stay_small_and_keep_each_others_value():
    minter, other, contexts = replica(A), replica(B), {b"a": CONCURRENT, b"b": CONCURRENT}
    for number in range(PUTS):
        for name, context in contexts.items():
            contexts[name] = follow(context, b"%b%d" % (name, number), minter, other)
        assert values_at(minter) == values_at(other) == [b"a%d" % number, b"b%d" % number]


def test_owners_learn_of_all_dots_that_a_shortened_context_drops():
    """The other owner has an early version of the chain, and misses all later ones but the last."""
    minter, other = replica(A), replica(B)
    put(minter, b"k", b"theirs")
    context = follow(CONCURRENT, b"early", minter, other)
    while len(decode(context).clock.beyond) <= MAX_EXTRA_DOTS:
        context = follow(context, b"%d" % len(context), minter)
    assert len(decode(follow(context, b"last", minter, other)).clock.beyond) == 1
    assert other.maps == minter.maps and values_at(other) == [b"last", b"theirs"]
