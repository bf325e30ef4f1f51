"""Tests that a state with the marker of a put with a context keeps its meaning."""

from pathlib import Path

from dynamo_ray.core.versions.duplicate_puts import visible_state, with_doubtful_shown
from dynamo_ray.core.versions.version import decode, values


def test_stored_duplicate_of_a_put_with_a_context_stays_hidden():
    state = bytes.fromhex((Path(__file__).parent / "marked/state.hex").read_text())
    assert len(decode(state).versions) == 2 and with_doubtful_shown(state, ()) == state
    assert list(values(decode(visible_state(state, 0)))) == [b"new"]
