"""Tests that a state with the markers of a resend, a second put and a read keeps its meaning."""

from pathlib import Path

from dynamo_ray.core.versions.duplicate_puts import Seen, puts_seen, visible_state
from dynamo_ray.core.versions.version import decode, had_context, values


def test_stored_versions_of_a_put_that_was_read_and_replaced_stay_hidden():
    state = bytes.fromhex((Path(__file__).parent / "read_marks/state.hex").read_text())
    resent, second, update = decode(state).versions
    assert list(map(had_context, (resent, second, update))) == [True, False, True]
    for kind in Seen.SPARING, Seen.SECOND, Seen.READ:
        assert puts_seen(kind, decode(state).clock) == {resent.put_id} == {second.put_id}
    assert list(values(decode(visible_state(state, 0)))) == [b"done"]
