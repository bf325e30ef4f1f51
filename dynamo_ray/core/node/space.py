"""A node's disk space accounting: when to take a snapshot and when to refuse writes.

A snapshot lets the node delete its old log, but needs space while it is written. The *reserve* is
enough space for one snapshot of every node that shares the disk. When free space falls below the
reserve, the node refuses new data from clients. Below half the reserve, it also refuses values from
other nodes. To avoid both, a node takes a snapshot early when its log grows too large for the
remaining space.
"""

from __future__ import annotations

from math import ceil

from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import MIB
from dynamo_ray.core.values import value

SLACK = 8 * MIB  # reserved for small files and for the log's growth during a snapshot
SLACK_OF_A_DISK = 64  # on a small disk, the slack is capped at 1/64 of the disk
WORTH = 8  # an early snapshot requires that the log has grown by 1/8 of the data size
LEAST = MIB
A_RECORD, A_FILE = 16, 8192
LEAVES_AT = 1.1


@value
class Space:
    """A measurement of a node's disk usage. All sizes are in bytes.

    `free` and `total` describe the disk, which `nodes` nodes share. `held` is the size that a
    snapshot of this node would have now. `log` is the size of its log, of which `grown` bytes were
    written since the last snapshot. `is_taking` is true while a snapshot is being written.
    """

    free: int
    total: int
    held: int
    log: int
    grown: int
    nodes: int = 1
    is_taking: bool = False

    @property
    def reserve(self) -> int:
        """The bytes that must stay free so that every node on the disk can write a snapshot."""
        return self.nodes * (self.held + min(SLACK, self.total // SLACK_OF_A_DISK))

    @property
    def is_tight(self) -> bool:
        """Whether the disk is filling up: less is free per node than this node's log plus data."""
        return self.nodes * (self.log + self.held) >= self.free

    @property
    def wants_snapshot(self) -> bool:
        """Whether to take a snapshot ahead of schedule, so that the old log can be deleted."""
        return (
            self.is_tight and self.held < self.free and self.grown > max(LEAST, self.held // WORTH)
        )

    @property
    def missing(self) -> int:
        """The bytes to free on the disk before the node accepts new data again, or 0."""
        if self.free >= self.reserve or self.will_have_room:
            return 0
        frees_enough = self.grown > max(LEAST, self.held // WORTH) and self.log > self.reserve
        threshold = self.reserve if frees_enough else LEAVES_AT * self.reserve
        missing = threshold - self.free
        return ceil(missing + missing / 16)  # add a margin, in case slightly less is freed

    @property
    def will_have_room(self) -> bool:
        """Whether enough space will be free for writes once a snapshot has replaced the log."""
        if self.is_taking or self.wants_snapshot:
            return self.free - self.held + self.log >= LEAVES_AT * self.reserve
        return self.free + self.log - self.grown >= LEAVES_AT * self.reserve


def snapshot_bytes(replica: Replica) -> int:
    counts = [len(of) for of in replica.maps if of]
    return replica.queue.held + A_RECORD * sum(counts) + A_FILE * len(counts)


class Disk:
    """Tracks whether a node's disk has too little free space to accept new data."""

    def __init__(self) -> None:
        self.space: Space | None = None
        self.is_short = False

    @property
    def is_over(self) -> bool:
        return self.space is not None and 2 * self.space.free < self.space.reserve

    @property
    def is_passing(self) -> bool:
        """Whether the disk is short of space only until a snapshot lets the node delete its log."""
        return self.is_short and self.space is not None and self.space.will_have_room

    def on_look(self, space: Space | None) -> None:
        self.space = space
        threshold = 0.0 if space is None else space.reserve * (LEAVES_AT if self.is_short else 1.0)
        self.is_short = space is not None and space.free < threshold
