"""Tests that a node refuses malformed requests to heal exact keys."""

import pytest

from dynamo_ray.core.exact_repair.validity import is_valid_request
from dynamo_ray.core.messages.paxos import CompareRegisters, ListRegisters, MissedWrites


@pytest.mark.parametrize(
    "message",
    [
        CompareRegisters([2], 1),
        CompareRegisters(None, 1),
        CompareRegisters([0], 0),
        CompareRegisters([0, 1], 4096),
        ListRegisters(-1, b"\1", b"", b""),
        ListRegisters(0, b"", b"", b""),
        ListRegisters(0, b"\1", b"odd", b""),
        ListRegisters(0, b"\1", b"", None),
        MissedWrites([b"k"], [0], [], [1]),
        MissedWrites(["k"], [0], [b""], [1]),
    ],
)
def test_malformed_request_is_invalid(message):
    assert not is_valid_request(message, 2)
