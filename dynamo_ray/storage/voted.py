"""Manages the marker file VOTED, which records that a node may have voted on exact keys.

A node that has lost its Paxos votes must not behave like a new node, or it could contradict its
earlier promises. To detect such a loss, the node creates this file before its first vote, both in
its data directory and in the subfolder `exact/` that holds the votes. If either copy exists but the
registers are gone, the node knows that it has lost votes.
"""

from __future__ import annotations

from dynamo_ray.storage.checksummed import write_sealed
from dynamo_ray.storage.disk import Disk

FOLDER = "exact"
"""The subfolder of a node's data directory that holds the store of exact keys."""
VOTED = "VOTED"


def mark_voted(disk: Disk) -> None:
    """Durably create the marker file VOTED, to record that the node may vote on exact keys."""
    write_sealed(disk, VOTED, {"format": 1})


def has_voted(disk: Disk) -> bool:
    return VOTED in disk.names("")
