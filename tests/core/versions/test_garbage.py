"""Tests of detecting dead states, and of removing idle writers from a clock."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.garbage import (
    is_plain_value,
    last_change_ms,
)
from dynamo_ray.core.versions.pruning import idle_writers, without_writers, writers_in
from dynamo_ray.core.versions.self_contained import is_droppable
from dynamo_ray.core.versions.version import Kind, State, decode, decode_strict, encode, purged
from tests.core.histories import dot, state, version, writer

VALUE = version(dot("a", 1), b"v")
DELETED = version(dot("a", 1), None)._replace(wall_ms=500)
EXPIRING = VALUE._replace(expiry_ms=900)


@pytest.mark.parametrize(
    "key_epoch, needs_tombstone", [(2**39 + 1, False), (2**39 + 2, True), (1, True)]
)
def test_expired_overwrite_is_dropped_alone_only_with_bits_39_and_0_in_its_key_epoch(
    key_epoch: int, needs_tombstone: bool
) -> None:
    """Stored writer ids have these bits, so all releases must read them alike."""
    overwrite = EXPIRING._replace(dot=dot("a", 2, key_epoch))
    held = state(overwrite, also_seen=[dot("a", 1, key_epoch)])
    assert is_droppable(held, 900) != needs_tombstone


def test_is_plain_value_is_false_for_tombstones_ttls_siblings_and_multiple_writers() -> None:
    assert is_plain_value(state(VALUE))
    for other in (DELETED, EXPIRING, purged(EXPIRING)):
        assert not is_plain_value(state(other))
    assert not is_plain_value(state(VALUE, also_seen=[dot("b", 1)]))
    assert not is_plain_value(state(VALUE, VALUE._replace(dot=dot("b", 1))))


def test_vector_clock_entries_of_writers_with_no_stored_version_are_pruning_candidates() -> None:
    held = state(VALUE, also_seen=[dot("b", 1), dot("c", 4)])
    assert idle_writers(decode(held)) == (writer("b"), writer("c"))
    assert idle_writers(decode(state(VALUE))) == ()
    assert last_change_ms(decode(held)) == VALUE.wall_ms
    assert last_change_ms(State()) == 0


def test_byte_string_of_concatenated_writer_ids_is_parsed_into_a_list() -> None:
    assert writers_in(writer("a") + writer("b")) == [writer("a"), writer("b")]
    assert writers_in(b"") == []


_dots = st.builds(dot, st.sampled_from("abc"), st.integers(1, 6), key_epoch=st.integers(1, 2))


@pytest.mark.extended
@given(st.sets(_dots, min_size=1, max_size=5), st.sets(_dots, max_size=8), st.data())
def test_pruning_writers_from_a_vector_clock_keeps_the_values_and_the_other_clock_entries(
    shown: set[Dot], seen: set[Dot], data: st.DataObject
) -> None:
    held = state(*(version(one, b"v") for one in sorted(shown)), also_seen=seen)
    known = sorted({one.writer for one in shown | seen})
    gone = data.draw(st.sets(st.sampled_from(known)))
    before, after = decode(held), decode_strict(without_writers(held, gone))
    assert after.versions == before.versions
    dropped = gone - {one.writer for one in shown}
    for one in {Dot(w, n) for w in known for n in range(1, 8)}:
        assert after.clock.covers(one) == (before.clock.covers(one) and one.writer not in dropped)
    assert without_writers(encode(after), gone) == encode(after)


def test_vector_clock_entry_is_kept_while_the_tombstone_of_its_expired_value_remains() -> None:
    held = replace(decode(state(EXPIRING)), versions=(purged(EXPIRING),))
    assert held.versions[0].kind == Kind.PURGED and idle_writers(held) == ()
