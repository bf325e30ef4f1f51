"""Tests of clocks: examples, algebraic laws, and a comparison with plain sets of events."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.versions.clock import EMPTY, Clock, Dot, clock, join, writer_id, writer_text
from tests.core.histories import dot, incarnation, node_id, writer

A, B = writer("a"), writer("b")


def test_clock_covers_events_up_to_its_counters_and_events_listed_individually() -> None:
    seen = clock({A: 2}, [Dot(A, 4), Dot(B, 2)])
    assert [n for n in range(1, 6) if seen.covers(Dot(A, n))] == [1, 2, 4]
    assert [n for n in range(1, 6) if seen.covers(Dot(B, n))] == [2]


def test_dots_are_folded_into_the_version_vector_once_they_are_contiguous() -> None:
    seen = clock({A: 2}, [Dot(A, 4), Dot(A, 5)])
    assert seen == Clock({A: 2}, frozenset({Dot(A, 4), Dot(A, 5)}))
    assert seen.with_dot(Dot(A, 3)) == Clock({A: 5})


def test_empty_clock_and_zero_counter_cover_no_event() -> None:
    assert clock({A: 0}) == EMPTY
    assert not EMPTY.covers(Dot(A, 1))


def test_two_writer_ids_of_one_node_are_tracked_separately() -> None:
    assert not clock({writer("a", key_epoch=1): 9}).covers(dot("a", 1, key_epoch=2))


def test_writer_id_has_30_bytes_and_is_formatted_as_readable_text() -> None:
    one = writer_id(node_id("a"), incarnation(7), 3)
    assert len(one) == 30
    assert writer_text(one).startswith("6161616161616161#")
    assert writer_text(one).endswith(".3")
    assert str(Dot(one, 5)).endswith(".3:5")


def test_clock_is_formatted_as_readable_text() -> None:
    text = str(clock({A: 2}, [Dot(B, 3)]))
    assert text == "{" + writer_text(A) + ":..2 " + writer_text(B) + ":3}"


dots = st.builds(Dot, st.sampled_from([A, B, writer("a", key_epoch=2)]), st.integers(1, 6))
dot_sets = st.frozensets(dots)


def clock_from(events: frozenset[Dot]) -> Clock:
    return clock({}, events)


@pytest.mark.extended
@given(dot_sets, dot_sets, dot_sets)
def test_join_is_commutative_associative_and_idempotent(
    x: frozenset[Dot], y: frozenset[Dot], z: frozenset[Dot]
) -> None:
    a, b, c = map(clock_from, (x, y, z))
    assert join(a, b) == join(b, a)
    assert join(join(a, b), c) == join(a, join(b, c))
    assert join(a, a) == a
    assert join(a, EMPTY) == a


@pytest.mark.extended
@given(dot_sets, dot_sets)
def test_clock_behaves_like_a_set_of_events(x: frozenset[Dot], y: frozenset[Dot]) -> None:
    a, b = clock_from(x), clock_from(y)
    universe = [Dot(w, n) for w in (A, B, writer("a", key_epoch=2)) for n in range(1, 8)]
    assert {d for d in universe if a.covers(d)} == x
    assert {d for d in universe if join(a, b).covers(d)} == x | y
    assert a.includes(b) == (y <= x)
    assert (a == b) == (x == y)


@pytest.mark.extended
@given(dot_sets, st.lists(dots))
def test_clock_does_not_depend_on_the_order_of_events(x: frozenset[Dot], more: list[Dot]) -> None:
    one_by_one = clock_from(x)
    for event in more:
        one_by_one = one_by_one.with_dot(event)
    assert one_by_one == clock_from(x | set(more))
