"""Tests of deciding whether a quorum is reached, still possible, or impossible."""

from __future__ import annotations

import pytest

from dynamo_ray.core.coordination.put import QuorumState, quorum_state

PENDING, MET, LOST = QuorumState.PENDING, QuorumState.MET, QuorumState.LOST


@pytest.mark.parametrize(
    "required, received, possible, expected",
    [
        (2, 0, 3, PENDING),
        (2, 1, 2, PENDING),
        (2, 2, 3, MET),
        (2, 3, 3, MET),
        (2, 1, 1, LOST),
        (2, 0, 0, LOST),
        (1, 0, 1, PENDING),
        (0, 0, 0, MET),
    ],
)
def test_quorum_verdict_follows_from_received_and_possible_answers(
    required: int, received: int, possible: int, expected: QuorumState
) -> None:
    assert quorum_state(required, received, possible) is expected
