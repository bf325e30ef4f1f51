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

from collections import deque

from dynamo_ray.core.anti_entropy.base import Comparison, Direction, Traffic
from dynamo_ray.core.anti_entropy.initiator import AntiEntropy
from dynamo_ray.core.anti_entropy.schedule import ComparisonTask
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect, RecordComplete, Send
from dynamo_ray.core.messages.messages import Merge, Merged
from dynamo_ray.core.messages.unions import NodeRequest, PeerResult
from dynamo_ray.core.pace import NEVER, RateLimiter
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings

PAUSE_MS = 1000
MAX_PARALLEL = 8  # comparisons of a node without clients, which hide the network's latency


class Rebuild:
    """The state machine that schedules a rebuild's comparisons, and decides when it is complete."""

    def __init__(
        self, replica: Replica, ring: Ring, settings: Settings, limiter: RateLimiter
    ) -> None:
        self.traffic = Traffic(limiter)
        self.is_urgent = False
        arguments = replica, self, limiter, settings.limits.batch_bytes, Direction.PULL
        self._syncs = [AntiEntropy(*arguments) for _ in range(MAX_PARALLEL)]
        for sync in self._syncs:
            sync.traffic = self.traffic
        self._me, self._ring, self._w = replica.node, ring, settings.w
        self._merged: dict[int, dict[bytes, bool]] = {}  # was that owner's copy complete?
        self._tried_ms: dict[int, dict[bytes, int]] = {}
        self._waiting: deque[int] = deque()
        self._unreachable: frozenset[bytes] = frozenset()
        self._now_ms = self._recorded_ms = NEVER
        self._recording: frozenset[int] | None = None  # None unless a recording is under way
        # An empty durable merge completes once all earlier merges are fsynced.
        self._fsync = Merge([], [], [], durable=True)

    def on_tick(
        self, doubted: frozenset[int], unreachable: frozenset[bytes], now_ms: int, is_quiet: bool
    ) -> list[Effect]:
        """Advance the rebuild of `doubted`, which are possibly incomplete and owned partitions."""
        self._now_ms, self._unreachable, self.is_urgent = now_ms, unreachable, is_quiet
        for partition in self._tried_ms.keys() - doubted:
            self._forget(partition)
        sure = frozenset(filter(self._is_enough, doubted))
        if not self._waiting:  # a pass ends first, so that failing partitions starve no others
            self._waiting = deque(sorted(doubted - sure - self._running.keys()))
        else:
            self._waiting = deque(filter(doubted.__contains__, self._waiting))
        out = self.advance(now_ms)
        # Each recording holds up the log's appends for an fsync.
        is_due = not self._running or now_ms - self._recorded_ms >= PAUSE_MS
        if sure and is_due and self._recording is None:
            self._recording, self._recorded_ms = sure, now_ms
            out.append(Send(self._me, self._fsync))
        return out

    def advance(self, now_ms: int) -> list[Effect]:
        if not self._waiting and not self._tried_ms:
            return []
        return [effect for sync in self._syncs for effect in sync.advance(now_ms)]

    @property
    def delay_ms(self) -> int:
        return max(sync.delay_ms for sync in self._syncs) if self._tried_ms else 0

    def on_ring(self, ring: Ring) -> None:
        before, self._ring = self._ring, ring
        if self._recording:  # a partition that leaves will miss writes, even if it returns
            self._recording = frozenset(p for p in self._recording if self._me in ring.owners(p))
        self._waiting.clear()
        for partition in list(self._tried_ms):
            if before.owners(partition) != ring.owners(partition):
                self._forget(partition)

    def on_append_failed(self) -> None:
        """Compare again, because a comparison may have skipped keys for changes that are undone."""
        for sync in self._syncs:
            sync.stop()
        self._merged.clear()

    def has_sent(self, request: NodeRequest) -> bool:
        return request is self._fsync or any(sync.has_sent(request) for sync in self._syncs)

    def on_peer(self, request: NodeRequest, reply: PeerResult, now_ms: int) -> list[Effect]:
        for sync in self._syncs:
            if sync.has_sent(request):
                return sync.on_end(reply, now_ms)
        if isinstance(reply, Merged) and self._recording:
            return [RecordComplete(self._recording)]
        self._recording = None
        return []

    def on_recorded(self) -> None:
        for partition in self._recording or ():
            self._forget(partition)  # a ring change may have restarted its rebuild
        self._recording = None

    # ---- the Schedule protocol, for `self._syncs`

    def next(self) -> ComparisonTask | None:
        while self._waiting and (self.is_urgent or not self._running):
            partition = self._waiting.popleft()
            due = [node for node in self._others(partition) if self._is_due(partition, node)]
            if due and not self._is_enough(partition) and partition not in self._running:
                tried_ms = self._tried_ms.setdefault(partition, {})
                node = min(due, key=lambda one: tried_ms.get(one, NEVER))
                return ComparisonTask(partition, node, True, False)
        return None

    def on_end(self, task: ComparisonTask, began_ms: int, is_done: bool) -> None:
        partition = task.partition
        if task.node not in self._tried_ms[partition]:  # retries wait for the next pass
            self._waiting.appendleft(partition)
        self._tried_ms[partition][task.node] = self._now_ms
        if is_done:
            merged = self._merged.setdefault(partition, {})
            merged[task.node] = self._running[partition].is_peer_complete

    @property
    def _running(self) -> dict[int, Comparison]:
        return {one.current.task.partition: one.current for one in self._syncs if one.current}

    def _forget(self, partition: int) -> None:
        self._merged.pop(partition, None)
        self._tried_ms.pop(partition, None)
        for sync in self._syncs:
            if sync.current is not None and sync.current.task.partition == partition:
                sync.stop()

    def _is_due(self, partition: int, node: bytes) -> bool:
        if node in self._unreachable or self._merged.get(partition, {}).get(node):
            return False
        return self._now_ms - self._tried_ms.get(partition, {}).get(node, NEVER) >= PAUSE_MS

    def _is_enough(self, partition: int) -> bool:
        others, merged = self._others(partition), self._merged.get(partition, {})
        needed = len(others) + 1 - self._w + 1
        return sum(merged.values()) >= needed or merged.keys() >= set(others)

    def _others(self, partition: int) -> list[bytes]:
        return [node for node in self._ring.owners(partition) if node != self._me]
