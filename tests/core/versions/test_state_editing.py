"""Tests of splitting a state into per-sibling pieces, and of the work that this saves."""

import gc
import sys
from collections.abc import Callable
from itertools import product
from typing import Any

import pytest
from hypothesis import given

from dynamo_ray.core.versions.merge import _merge_pieces, merge_into
from dynamo_ray.core.versions.mint import CONCURRENT, mint
from dynamo_ray.core.versions.state_editing import (
    assemble,
    by_dot,
    split_state,
    with_sibling,
    writer_table,
)
from dynamo_ray.core.versions.version import MalformedStateError, decode, hide_expired
from tests.core.histories import History, body, dot, histories, state, version


@pytest.mark.extended
@given(histories)
def test_state_cut_into_pieces_is_reassembled_unchanged(history: History) -> None:
    for held, _ in history.states:
        pieces = split_state(held)
        assert pieces.clock == decode(held).clock
        assert assemble(pieces.clock, by_dot(pieces, writer_table(pieces.clock))) == held


def test_truncated_or_overlong_state_is_refused() -> None:
    held = state(version(dot("a", 1), b"v"), version(dot("b", 1), b"w"))
    for nonsense in (held[:-1], held[:-40], held + b"x"):
        with pytest.raises(MalformedStateError):
            split_state(nonsense)


@pytest.mark.extended
@given(histories)
def test_shortcut_for_adding_a_sibling_agrees_with_a_full_merge(history: History) -> None:
    deltas = [mint(*one).delta for one in history.mints]
    for (held, _), delta in product(history.states[-4:], deltas[-6:]):
        grown = with_sibling(held, delta)
        assert grown is None or (grown, []) == _merge_pieces(held, delta)


def test_fast_merge_applies_only_to_a_new_sibling_that_overwrites_nothing() -> None:
    one, two, three = (version(dot("a", n), b"%d" % n) for n in (1, 2, 3))
    alone = mint(None, dot("a", 3), CONCURRENT, body(b"3")).delta
    assert with_sibling(state(one, two), alone) == state(one, two, three)
    assert with_sibling(state(one), alone) == state(one, three)
    assert with_sibling(state(one, two, three), alone) is None
    assert with_sibling(state(one, also_seen=[dot("a", 3)]), alone) is None
    assert with_sibling(state(version(dot("b", 1), b"b")), alone) is None
    assert with_sibling(state(one, two), state(three, also_seen=[dot("a", 1)])) is None


def _calls(act: Callable[[], object]) -> int:
    """Count the Python calls that `act` makes, as a cost measure independent of machine load."""
    count = 0

    def on_event(frame: Any, event: str, argument: Any) -> None:
        nonlocal count
        count += event == "call"

    gc.disable()  # garbage-collector callbacks would be counted too
    sys.setprofile(on_event)
    try:
        act()
    finally:
        sys.setprofile(None)
        gc.enable()
    return count


def test_cost_of_put_and_merge_is_independent_of_sibling_count() -> None:
    costs = []
    for many in (4, 1_000):
        siblings = [version(dot("a", n), b"%d" % n) for n in range(1, many + 1)]
        held, newer = state(*siblings), state(*siblings, version(dot("b", 1), b"new"))
        costs.append(
            [
                _calls(lambda held=held: mint(held, dot("b", 1), CONCURRENT, body(b"v"))),
                _calls(lambda held=held, newer=newer: merge_into(held, newer)),
                _calls(lambda held=held: hide_expired(held, 1)),
            ]
        )
    assert costs[0] == costs[1]
