"""Tests that a node stores no corrupt state from another member, however it arrives."""

import pytest

from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.replica.replica import CORRUPT
from tests.core.transfers import ALONE, SHARED, A, B, World, keys, transfer_request, value_of

GOOD = value_of(1)
BAD = [b"", b"nonsense", GOOD[:-1], GOOD + b"x", b"\x7f" + GOOD[1:]]


@pytest.mark.parametrize("bad", BAD)
@pytest.mark.parametrize("held", [{}, {b"b": value_of(2)}], ids=["new key", "known key"])
@pytest.mark.parametrize("hint_for", [b"", B], ids=["owner", "stand-in"])
def test_merge_with_a_corrupt_state_is_refused_and_stores_nothing(bad, held, hint_for) -> None:
    at = World(SHARED, {A: [held]})
    assert at.ask(A, Merge([b"a", b"b"], [0, 0], [GOOD, bad], hint_for)) == CORRUPT
    assert at.held(A) == held == at.disks[A][0]


def test_corrupt_state_does_not_spread_by_a_transfer() -> None:
    def corrupt(message) -> None:
        if isinstance(message, Merge):
            message.states[0] = message.states[0][:-1]

    at = World(ALONE, {A: [keys(3)]}, transfer_requests={0: transfer_request(B)})
    at.on_sent = corrupt
    at.run()
    assert "MergeBlock" in at.kinds and at.held(B) == {} and at.owners() == {A}
