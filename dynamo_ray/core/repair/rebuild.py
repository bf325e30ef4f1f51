"""Rebuilding of doubted (possibly incomplete) partitions from the other owners' data.

A node may lose acknowledged writes through a power loss, a failed fsync, or a damaged or lost disk.
Its partitions are then doubted: they do not count towards read quorums until the node has fetched,
merged and fsynced the data of one of these two groups:

    - N - W + 1 other owners whose copies are not doubted. Every write that W owners acknowledged
      is on at least one of them.
    - All other owners, even if their copies are doubted. A write that none of them has is lost
      anyway. This lets a cluster recover after all its nodes have lost power.

The node retries until it has that data. See the rule proven-copies in docs/internals/invariants.md.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.messages.repair import Copied, Copy
from dynamo_ray.core.replica.pages import is_ascending
from dynamo_ray.core.values import value

MAX_PARALLEL = 8
MAX_PARALLEL_BUSY = 1
PAUSE_S = 1.0
# Dummy partition of an empty durable merge, which completes once all earlier merges are fsynced.
FSYNC_PROBE = -1


@value
class RequestCopy:
    """Effect: request the next page of a partition's keys and states from `node`."""

    node: bytes
    message: Copy
    epoch: bytes


@value
class MergeLocally:
    """Effect: apply `message` to this node's own data, then call `Rebuild.on_merged`."""

    partition: int
    message: Merge


@value
class RecordComplete:
    """Effect: record on disk that `partitions` have been rebuilt after a possible data loss.

    The caller must then call `Rebuild.on_recorded`.
    """

    partitions: frozenset[int]


RebuildEffect = RequestCopy | MergeLocally | RecordComplete


@dataclass(slots=True)
class _Progress:
    merged: dict[bytes, bool] = field(default_factory=dict)  # owner -> was its copy complete?
    tried: set[bytes] = field(default_factory=set)
    until: float = 0.0
    node: bytes = b""
    request: Copy | None = None  # the latest request
    after: bytes = b""
    complete: bool = True
    is_last: bool = False

    def begin(self, node: bytes) -> None:
        assert not self.node, "a partition is copied from one owner at a time"
        self.node = node
        self.tried.add(node)
        self.after, self.complete, self.is_last = b"", True, False


class Rebuild:
    def __init__(self, me: bytes, ring: Ring, w: int) -> None:
        self._me = me
        self._ring = ring
        self._w = w
        self._progress: dict[int, _Progress] = {}
        self._waiting: deque[int] = deque()
        self._in_flight = 0
        # A merge's result names only its partition, so a restarted rebuild must wait for it.
        self._merging: set[int] = set()
        self._max_parallel = MAX_PARALLEL
        self._unreachable: frozenset[bytes] = frozenset()
        self._now = 0.0
        self._recording: frozenset[int] | None = None  # None unless a recording is under way

    def on_tick(
        self,
        doubted: frozenset[int],
        owned: frozenset[int],
        unreachable: frozenset[bytes],
        now: float,
        is_quiet: bool = True,
    ) -> list[RebuildEffect]:
        """Advance the rebuild of the `owned` partitions that are `doubted` (possibly incomplete).

        Several are rebuilt at once only if the node has had no recent client traffic (`is_quiet`).
        """
        self._now, self._unreachable = now, unreachable
        self._max_parallel = MAX_PARALLEL if is_quiet else MAX_PARALLEL_BUSY
        due = [p for p in sorted(doubted & owned) if self._is_due(p)]
        self._waiting = deque(due)
        out = self._start_more()
        # Partitions that this node does not own stay in doubt, because it may own them later.
        sure = frozenset(p for p in doubted & owned if self._is_enough(p))
        if sure and self._recording is None:
            self._recording = sure
            out.append(MergeLocally(FSYNC_PROBE, Merge([], [], [], durable=True)))
        return out

    def on_ring(self, ring: Ring) -> None:
        before, self._ring = self._ring, ring
        if self._recording:  # a partition that leaves will miss writes, even if it returns
            self._recording = frozenset(p for p in self._recording if self._me in ring.owners(p))
        for partition in list(self._progress):
            if before.owners(partition) != ring.owners(partition):
                self._forget(partition)

    def on_page(self, node: bytes, request: Copy, page: Copied) -> list[RebuildEffect]:
        partition, current = request.partition, self._current(node, request)
        if current is None:
            return []
        was_merged = node in current.merged
        fits = is_ascending(request.after, page.keys) and len(page.keys) == len(page.states)
        if not fits or (was_merged and not page.complete):
            return self._continue(partition, current)
        current.complete = current.complete and page.complete
        current.is_last = len(page.keys) < page.size or not page.keys
        if not page.keys:
            return self.on_merged(partition, True)
        current.after = page.keys[-1]
        self._merging.add(partition)
        rows = [partition] * len(page.keys)
        return [MergeLocally(partition, Merge(page.keys, rows, page.states))]

    def on_failure(self, node: bytes, request: Copy) -> list[RebuildEffect]:
        current = self._current(node, request)
        return self._continue(request.partition, current) if current is not None else []

    def on_merged(self, partition: int, is_merged: bool) -> list[RebuildEffect]:
        if partition == FSYNC_PROBE:
            return self._on_fsynced(is_merged)
        self._merging.discard(partition)
        current = self._progress.get(partition)
        if current is None or not current.node:
            return []
        if is_merged and not current.is_last:
            return [self._request(current.node, partition, current.after)]
        if is_merged:
            current.merged[current.node] = current.complete
        return self._continue(partition, current)

    def on_recorded(self) -> None:
        for partition in self._recording or ():
            self._forget(partition)  # a ring change may have restarted its rebuild
        self._recording = None

    def _forget(self, partition: int) -> None:
        current = self._progress.pop(partition, None)
        if current is not None and current.node:
            self._in_flight -= 1

    def _on_fsynced(self, is_merged: bool) -> list[RebuildEffect]:
        assert self._recording is not None
        if is_merged and self._recording:
            return [RecordComplete(self._recording)]
        self._recording = None
        return []

    def _current(self, node: bytes, request: Copy) -> _Progress | None:
        current = self._progress.get(request.partition)
        # An attempt that a ring change has ended may have sent an equal request.
        is_it = current is not None and current.node == node and current.request is request
        return current if is_it else None

    def _continue(self, partition: int, current: _Progress) -> list[RebuildEffect]:
        current.node = b""
        self._in_flight -= 1
        assert self._in_flight >= 0
        return self._begin(partition) + self._start_more()

    def _start_more(self) -> list[RebuildEffect]:
        out: list[RebuildEffect] = []
        while self._waiting and self._in_flight < self._max_parallel:
            out += self._begin(self._waiting.popleft())
        return out

    def _begin(self, partition: int) -> list[RebuildEffect]:
        current = self._progress.setdefault(partition, _Progress())
        if not self._is_enough(partition):
            for node in self._others(partition):
                is_sure = current.merged.get(node, False)
                if not is_sure and node not in current.tried and node not in self._unreachable:
                    current.begin(node)
                    self._in_flight += 1
                    return [self._request(node, partition, b"")]
        current.tried.clear()
        current.until = self._now + PAUSE_S
        return []

    def _request(self, node: bytes, partition: int, after: bytes) -> RequestCopy:
        request = self._progress[partition].request = Copy(partition, after)
        return RequestCopy(node, request, self._ring.epoch_of(partition))

    def _is_due(self, partition: int) -> bool:
        current = self._progress.get(partition)
        if current is None:
            return partition not in self._merging
        return not current.node and current.until <= self._now and not self._is_enough(partition)

    def _is_enough(self, partition: int) -> bool:
        others = self._others(partition)
        current = self._progress.get(partition)
        merged = current.merged if current is not None else {}
        needed = len(others) + 1 - self._w + 1
        return sum(merged.values()) >= needed or merged.keys() >= set(others)

    def _others(self, partition: int) -> list[bytes]:
        return [node for node in self._ring.owners(partition) if node != self._me]
