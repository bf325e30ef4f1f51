"""Tests that a node never reuses a dot, even after it has deleted a key or restarted."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_ray.core.messages.effects import Reply
from dynamo_ray.core.messages.messages import Mint
from dynamo_ray.core.replica.dot_allocator import DotAllocator
from dynamo_ray.core.replica.replica import NOT_READY, Replica
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.mint import CONCURRENT, mint
from tests.core.histories import (
    KEY,
    History,
    body,
    dot,
    histories,
    incarnation,
    node_id,
    read_of,
    seen,
    shown,
    state,
    version,
)

A1, A2 = dot("a", 1), dot("a", 2)


def allocator_of_a(run: int = 1) -> DotAllocator:
    dots = DotAllocator(node_id("a"))
    dots.begin(incarnation(run))
    return dots


def test_new_key_gets_a_new_vector_clock_id_and_an_overwrite_increments_the_counter() -> None:
    dots = allocator_of_a()
    assert dots.next_dot(b"x", None) == dot("a", 1, key_epoch=1)
    assert dots.next_dot(b"y", None) == dot("a", 1, key_epoch=2)
    held = state(version(dot("a", 1, key_epoch=1), b"v"))
    assert dots.next_dot(b"x", held) == dot("a", 2, key_epoch=1)


def test_first_write_of_a_node_to_an_existing_key_starts_a_new_vector_clock_entry() -> None:
    assert allocator_of_a().next_dot(KEY, state(version(dot("b", 4), b"v"))) == A1


def test_restarted_node_writes_under_a_new_vector_clock_id() -> None:
    held = state(version(A1, b"v"))
    assert allocator_of_a(run=2).next_dot(KEY, held) == dot("a", 1, run=2)


def test_node_refuses_writes_until_it_has_a_unique_id_for_its_current_run() -> None:
    node = Replica(node_id("a"), Settings(partitions=1), [{}], frozenset({0}))
    put = Mint([KEY], [0], [b"v"], [CONCURRENT], [bytes(16)], [0], b"")
    assert node.on_mint("to", put, 1_000) == [Reply("to", NOT_READY)]
    assert not node.dots.last[0] and not node.maps[0]
    node.on_incarnation(incarnation(1))
    assert node.on_mint("to", put, 1_000) != [Reply("to", NOT_READY)]
    node.dots.end()
    assert node.on_mint("to", put, 1_000) == [Reply("to", NOT_READY)]


def test_node_reuses_no_version_id_after_dropping_a_key_and_receiving_an_older_copy() -> None:
    """The node hands off a:1 and a:2 and gets only a:1 back. It must not mint a:2 again."""
    dots = allocator_of_a()
    first = mint(None, dots.next_dot(KEY, None), CONCURRENT, body(b"v1")).state
    second = mint(first, dots.next_dot(KEY, first), read_of(first), body(b"v2")).state
    dots.forget(KEY)
    dots.watch(KEY, None, first)
    assert dots.next_dot(KEY, first) == dot("a", 1, key_epoch=2)
    third = mint(first, dot("a", 1, key_epoch=2), read_of(first), body(b"v3"))
    dots.on_minted(KEY, dot("a", 1, key_epoch=2), third.state)
    assert dot("a", 1, key_epoch=2) in shown(merge(second, third.state))
    assert dots.next_dot(KEY, third.state) == dot("a", 2, key_epoch=2)


def test_node_takes_a_fresh_vector_clock_id_if_a_put_context_shows_that_its_id_is_outdated() -> (
    None
):
    """The node holds the key in key epoch 1, but a reader's context has a dot of key epoch 2."""
    dots = allocator_of_a()
    held = mint(None, dots.next_dot(KEY, None), CONCURRENT, body(b"v1")).state
    context = seen(A1, dot("a", 1, key_epoch=2))
    after = mint(held, A2, context, body(b"v2"))
    dots.on_minted(KEY, A2, after.state)
    assert dots.next_dot(KEY, after.state).counter == 1


def test_node_keeps_incrementing_the_same_vector_clock_entry_after_merging_a_remote_version() -> (
    None
):
    dots = allocator_of_a()
    held = mint(None, dots.next_dot(KEY, None), CONCURRENT, body(b"v1")).state
    merged = merge(held, state(version(dot("b", 1), b"w")))
    dots.watch(KEY, held, merged)
    assert dots.next_dot(KEY, merged) == A2


@given(histories)
def test_no_version_id_is_ever_assigned_twice(history: History) -> None:
    """`History.put` checks each mint, across dropped keys, restarts and restored backups."""
    assert len(history.past) == len(history.mints)


_forgetful = st.lists(
    st.sampled_from(
        [
            ("put", "a", None, b"x"),
            ("put", "a", 0, b"y"),
            ("put", "a", 7, b"z"),
            ("sync", "a", "b"),
            ("sync", "b", "a"),
            ("forget", "a"),
        ]
    ),
    min_size=5,
    max_size=16,
)


@pytest.mark.extended
@given(_forgetful)
@settings(max_examples=300)
def test_node_reuses_no_version_id_even_if_it_repeatedly_drops_a_key_and_gets_it_back(
    steps: list[tuple[Any, ...]],
) -> None:
    """Node a repeatedly gives its copy to b, deletes it and gets it back, as in hinted handoff."""
    history = History().play(steps)
    assert len(history.past) == len(history.mints)


@pytest.mark.extended
@given(histories)
def test_counters_of_one_writer_id_have_no_gap(history: History) -> None:
    counters: dict[bytes, list[int]] = {}
    for one in history.past:
        counters.setdefault(one.writer, []).append(one.counter)
    assert all(found == list(range(1, len(found) + 1)) for found in counters.values())
