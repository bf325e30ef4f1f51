"""Tests that a state with the markers of a resend, a second put and a read keeps its meaning."""

from pathlib import Path

from dynamo_ray.core.versions.duplicate_puts import (
    MAX_IDLE_MARKS,
    Seen,
    mark_of,
    normalize_marks,
    puts_seen,
    visible_state,
    with_mark,
)
from dynamo_ray.core.versions.version import decode, values


def test_stored_versions_of_a_put_that_was_read_and_replaced_stay_hidden():
    state = bytes.fromhex((Path(__file__).parent / "read_marks/state.hex").read_text())
    resent, second, update = decode(state).versions
    assert [one.wall_ms % 2 for one in (resent, second, update)] == [1, 0, 1]
    for kind in Seen.SPARING, Seen.SECOND, Seen.READ:
        assert puts_seen(kind, decode(state).clock) == {resent.put_id} == {second.put_id}
    assert list(values(decode(visible_state(state, 0)))) == [b"done"]


def test_stored_markers_of_reads_hide_nothing_more_and_make_way_for_newer_markers():
    """`resent_marks/` has that state with two more markers of reads, both of puts at 1,000 ms."""
    state = bytes.fromhex((Path(__file__).parent / "resent_marks/state.hex").read_text())
    resent, once = b"resent".ljust(16, b"."), b"once".ljust(16, b".")
    assert {resent, once} < puts_seen(Seen.READ, decode(state).clock)
    assert list(values(decode(visible_state(state, 0)))) == [b"done"]
    for number in range(MAX_IDLE_MARKS):
        state = with_mark(state, mark_of((1_800_000_000_000).to_bytes(6), b"%16d" % number))
    state = normalize_marks(state)
    assert not {resent, once} & puts_seen(Seen.READ, decode(state).clock)
    assert list(values(decode(visible_state(state, 0)))) == [b"done"]
