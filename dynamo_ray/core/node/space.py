"""A node's disk space accounting: when to take a snapshot and when to refuse writes.

A snapshot lets the node delete its old log, but needs space while it is written. The *reserve* is
enough space for one snapshot of every node that shares the disk. When free space falls below the
reserve, the node refuses new data from clients. Below half the reserve, it also refuses values from
other nodes. To avoid both, it takes a snapshot early if its log is too large for the space left.
"""

from collections.abc import Iterable, Sized
from dataclasses import replace
from math import ceil

from dynamo_ray.core.settings import MIB
from dynamo_ray.core.values import value

SLACK = 8 * MIB  # reserved for small files and for the log's growth during a snapshot
SLACK_DIVISOR = 64  # on a small disk, the slack is capped at 1/64 of the disk
GROWTH_DIVISOR = 8  # an early snapshot requires that the log has grown by 1/8 of the data size
MIN_GROWTH = MIB
RECORD_OVERHEAD, FILE_OVERHEAD = 16, 8192
RESUME_RATIO = 1.1
CHEAP_SNAPSHOT = MIB // 4
REWRITE_DIVISOR = 16  # a scheduled snapshot requires a log of 1/16 of the last one's size


@value
class DiskSpace:
    """A measurement of the disk space for one of a node's two logs. All sizes are in bytes.

    A node has one log for ordinary and one for linearizable keys, each with its own snapshots.
    """

    free: int  # on the disk
    total: int
    held: int  # the size that a snapshot would have now
    log: int
    grown: int  # the part of the log that was written since the last snapshot
    nodes: int = 1  # how many nodes share the disk
    is_snapshotting: bool = False
    other_held: int = 0  # `held` of the node's other log
    unfinished: int = 0  # what the node's running snapshots have written so far
    replaced: int = 0  # the size of the last snapshot, which the next one deletes; 0 if unknown

    @property
    def reserve(self) -> int:
        """The bytes that must stay free so that every node on the disk can write a snapshot."""
        return self.nodes * (self.held + self.other_held + min(SLACK, self.total // SLACK_DIVISOR))

    @property
    def is_tight(self) -> bool:
        """Whether this node's log and data are at least as large as its share of the free space.

        The disk's free space is divided equally among the nodes that use the disk.
        """
        return self.nodes * (self.log + self.held + self.other_held) >= self.free

    @property
    def wants_snapshot(self) -> bool:
        """Whether to take a snapshot ahead of schedule, so that the old log can be deleted."""
        return self.is_tight and self.held < self.free and self._has_grown

    @property
    def _has_grown(self) -> bool:
        return self.grown > max(MIN_GROWTH, self.held // GROWTH_DIVISOR)

    @property
    def missing(self) -> int:
        """The bytes to free on the disk before the node accepts new data again, or 0."""
        if self.free >= self.reserve or self.will_have_space:
            return 0
        frees_enough = self._has_grown and self.log > self.reserve
        threshold = self.reserve if frees_enough else RESUME_RATIO * self.reserve
        missing = threshold - self.free
        return ceil(missing + missing / 16)  # add a margin, in case slightly less is freed

    @property
    def will_have_space(self) -> bool:
        """Whether enough space will be free for writes once a snapshot has replaced the log."""
        free = self.free + self.unfinished
        if self.is_snapshotting or self.wants_snapshot:
            return free - self.held + self.log + self.replaced >= RESUME_RATIO * self.reserve
        return free + self.log - self.grown >= RESUME_RATIO * self.reserve


def snapshot_bytes(maps: Iterable[Sized], data_bytes: int) -> int:
    """Estimate the size of a snapshot of `maps`, whose keys and states total `data_bytes`."""
    counts = [len(of) for of in maps if of]
    return data_bytes + RECORD_OVERHEAD * sum(counts) + FILE_OVERHEAD * len(counts)


def is_scheduled(age_s: float, interval_s: float, grown: int, replaced: int) -> bool:
    """Return whether the schedule asks for a snapshot of data that has changed.

    The last snapshot is `age_s` old and has `replaced` bytes. The log has `grown` bytes since.
    erasure.py limits the wait for a snapshot that is not worthwhile.
    """
    is_worthwhile = replaced <= max(CHEAP_SNAPSHOT, grown * REWRITE_DIVISOR)
    return is_worthwhile and age_s >= interval_s


def for_admission(spaces: Iterable[DiskSpace | None], unfinished: int) -> DiskSpace | None:
    """Choose which log's measurement decides whether a node accepts writes.

    All have the same reserve, but a shortage is temporary if any log's snapshot will end it.
    `unfinished` is the number of bytes that running snapshots have written.
    """
    known = [replace(one, unfinished=unfinished) for one in spaces if one is not None]
    return max(known, key=lambda one: one.will_have_space, default=None)


class DiskMonitor:
    """Tracks whether a node's disk has too little free space to accept new data."""

    def __init__(self) -> None:
        self.space: DiskSpace | None = None
        self.is_low = False

    @property
    def is_critical(self) -> bool:
        return self.space is not None and 2 * self.space.free < self.space.reserve

    @property
    def is_temporary(self) -> bool:
        """Whether disk space is low now, but will suffice once a snapshot has replaced the log."""
        return self.is_low and self.space is not None and self.space.will_have_space

    def on_sample(self, space: DiskSpace | None) -> None:
        self.space = space
        threshold = 0.0 if space is None else space.reserve * (RESUME_RATIO if self.is_low else 1.0)
        self.is_low = space is not None and space.free < threshold
