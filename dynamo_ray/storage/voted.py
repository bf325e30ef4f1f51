"""The marker file VOTED, which records that a node may have voted on exact keys.

A node that lost its votes but started like a new node could vote twice. So this file is created
before the first vote, both in the data directory and in `exact/`. If either copy exists but the
registers do not, the node knows that it has lost votes.
"""

from __future__ import annotations

from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.sealed import write_sealed

FOLDER = "exact"
"""The subfolder of a node's data directory that holds the store of exact keys."""
VOTED = "VOTED"


def note_voted(disk: Disk) -> None:
    """Durably create the marker file VOTED. Raises WriteFailedError, SyncFailedError."""
    write_sealed(disk, VOTED, {"format": 1})


def has_voted(disk: Disk) -> bool:
    """Return whether the marker file VOTED exists. Raises ReadFailedError."""
    return VOTED in disk.names("")
