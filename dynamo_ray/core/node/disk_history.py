"""Bookmarks, and the history by which a node tells whether its disk has reached one.

A *bookmark* says how far a node had fsynced its two logs. Other nodes store it. A disk that has not
reached one of its own node's bookmarks is an earlier copy (rule current-disks).
"""

import struct
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

RUN_RANDOM_BITS = 16
OPEN_END = (1 << 63) - 1
ANY_PARTITION = -1
REOPENED_AT = 1  # up to this value, `checked_at` does not tell where the earlier runs ended
_LAYOUT = struct.Struct(">8sQQQQ")


class Bookmark(NamedTuple):
    """The fsynced positions of a node's logs. Of one node's bookmarks, the later one is greater."""

    node: bytes
    run: int
    data: int
    votes: int
    disk: int

    def to_bytes(self) -> bytes:
        return _LAYOUT.pack(*self)


def decode_bookmark(encoded: bytes) -> Bookmark:
    return Bookmark(*_LAYOUT.unpack(encoded))


@dataclass(frozen=True, slots=True)
class Extent:
    """The positions up to which a disk holds the two logs."""

    data: int | None = OPEN_END  # None if the log was damaged, which explains any missing end
    votes: int | None = OPEN_END
    intact: Mapping[int, int] = field(default_factory=dict)
    """For a partition or ANY_PARTITION, the last position before its first missing record."""

    @property
    def is_damaged(self) -> bool:
        """Whether the log of ordinary keys has lost records, or may have."""
        return self.data is None or bool(self.intact.keys() - {ANY_PARTITION})

    def limited_to(self, other: Extent) -> Extent:
        intact = {p: min(at, self.intact.get(p, at)) for p, at in other.intact.items()}
        ends = _least(self.data, other.data), _least(self.votes, other.votes)
        return Extent(*ends, {**self.intact, **intact})

    def lacking(self, position: int, partitions: frozenset[int]) -> frozenset[int]:
        """Return the `partitions` that may lack a record up to `position`."""
        short = {partition for partition, end in self.intact.items() if end < position}
        return partitions if ANY_PARTITION in short else partitions & short


def _least(one: int | None, other: int | None) -> int | None:
    return None if one is None or other is None else min(one, other)


@dataclass(frozen=True, slots=True)
class DiskHistory:
    """The log positions that a disk has reached in each of its node's recent runs.

    A log's length alone would not do, because an old disk that runs unnoticed writes other records
    at the positions that it lacks.
    """

    disk: int
    is_new: bool = True
    """Whether some node may still hold a bookmark of the disk that this one has replaced."""
    runs: Mapping[int, Extent] = field(default_factory=dict)
    doubted_before: int = 0
    """The node has already doubted its data because of the runs before this one."""
    checked_before: int = 0
    """The runs before this one need no further check. They ended at the position `checked_at`."""
    checked_at: int = 0

    def limited_to(self, found: Extent) -> DiskHistory:
        """Return the history after a recovery that has `found` only so much of the logs."""
        return replace(self, runs={run: one.limited_to(found) for run, one in self.runs.items()})

    def with_run(self, wall_ms: int, random: int, above: int = 0) -> DiskHistory:
        """Return the history with a new run, whose number exceeds `above` and all earlier ones."""
        run = max(wall_ms << RUN_RANDOM_BITS, above, self.last_run) + 1 + random
        return replace(self, runs={**self.runs, run: Extent()})

    @property
    def last_run(self) -> int:
        return max(self.runs, default=0)

    def checked(self, position: int) -> DiskHistory:
        """Return the history without the earlier runs, which ended at `position`."""
        run = self.last_run
        return DiskHistory(self.disk, self.is_new, {run: Extent()}, run, run, position)

    def reopened(self, partitions: frozenset[int]) -> DiskHistory:
        """Return a checked history in which only `partitions` lack records of the earlier runs."""
        # They lack position 1, which the others have even if the log has lost its end.
        lost = Extent(intact=dict.fromkeys(sorted(partitions), 0))
        return replace(self.checked(REOPENED_AT), runs={self.last_run: lost})

    def is_behind(self, bookmark: Bookmark) -> bool:
        """Return whether `bookmark` proves that this disk is an earlier copy."""
        if self._has_replaced(bookmark) or bookmark.run < self.doubted_before:
            return False
        if (held := self.runs.get(bookmark.run)) is None:
            return True
        pairs = (held.data, bookmark.data), (held.votes, bookmark.votes)
        return any(end is not None and end < position for end, position in pairs)

    def lacking(self, bookmark: Bookmark | None, partitions: frozenset[int]) -> frozenset[int]:
        """Return the `partitions` that may lack a record of an ordinary key before `bookmark`."""
        if bookmark is None or self._has_replaced(bookmark):
            return frozenset()
        run, position = bookmark.run, bookmark.data
        if run < self.checked_before:  # only later damage can matter
            run, position = self.checked_before, min(position, self.checked_at)
        held = self.runs.get(run)
        return partitions if held is None else held.lacking(position, partitions)

    def last_before(self, bookmark: Bookmark) -> int:
        """Return the last position of the log whose record may be earlier than `bookmark`."""
        # If the earlier runs have lost their end, later records have taken its positions.
        is_known = bookmark.run < self.checked_before and self.checked_at > REOPENED_AT
        return min(bookmark.data, self.checked_at) if is_known else bookmark.data

    def _has_replaced(self, bookmark: Bookmark) -> bool:
        # A disk that ran between two runs of this one has replaced it, and not the reverse.
        is_later = min(self.runs, default=0) < bookmark.run < self.last_run
        return self.is_new and bookmark.disk != self.disk and not is_later


def history_in_place_of_lost(disk: int, found: Extent, wall_ms: int) -> DiskHistory:
    """Return the history for a disk whose own is unreadable. It poses as a replacement.

    If its log is damaged too, it poses as current instead, so that its holes count.
    """
    if not found.is_damaged:
        return DiskHistory(disk)
    return DiskHistory(disk, is_new=False).with_run(wall_ms, 0).checked(OPEN_END)
