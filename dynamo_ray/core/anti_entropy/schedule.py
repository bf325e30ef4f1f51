"""The anti-entropy schedule: which partition to compare with which owner next (Dynamo §4.7).

Of any two owners of a partition, the earlier one in the preference list *leads*, which means that
it starts a comparison every `times.repair_s` seconds. Comparisons that an operator requests run
first. After a failed comparison, that peer gets a growing pause.

If an owner may have missed writes, the partition is *behind* until a comparison with each other
owner has begun and succeeded since. The node starts these at once, whether it leads or not.
While it has clients, it spreads those with each peer over at least SPREAD_S. The limiter paces each
node by itself, but after an outage all nodes compare with the same one.
"""

from collections.abc import Collection, Iterable, Set
from functools import cache
from hashlib import blake2b
from math import ceil, inf
from operator import itemgetter
from typing import Any, NamedTuple

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.pace import NEVER, NEXT_TICK, NO_TICK

FIRST_ROUND_S = 2.0  # lets the other nodes of a new cluster start
SPREAD_S = 2.0
SPREAD_BY_LOAD_S = 8.0  # is added in proportion to the time that is not idle
HINTS_FIRST_S = 0.7  # a node that is back first works off old requests and takes its hints
BUSY_FOR_MS = 500  # a node that has just woken gets no requests until it is no longer suspected
FIRST_RETRY_S, MAX_RETRY_S = 0.05, 0.8


class ComparisonTask(NamedTuple):
    """A scheduled anti-entropy comparison of `partition` with the peer `node`."""

    partition: int
    node: bytes
    leads: bool  # whether this node, rather than the peer, starts the periodic comparisons
    demanded: bool  # whether an operator requested this comparison


class _Peer:
    """The anti-entropy comparisons that are scheduled with one other node."""

    def __init__(self, max_retry_s: float) -> None:
        self.shared: set[int] = set()
        self.led: dict[int, int] = {}  # when the last successful comparison began, oldest first
        self.queue: dict[int, None] = {}  # first in, first out, so that no partition starves
        self.behind: set[int] = set()
        self.demanded: dict[int, None] = {}
        self.reachable = False
        self.quota = inf  # the queued comparisons that may still begin before the next tick
        self.is_all_queued = False  # all partitions are behind, and no comparison has begun since
        self.resume_ms = self.searched_ms = self.back_ms = NEVER
        self.retries = Backoff(min(FIRST_RETRY_S, max_retry_s), max_retry_s)

    def fall_behind(self, partitions: Collection[int]) -> None:
        self.behind.update(partitions)
        self.queue.update(dict.fromkeys(partitions))

    def drop(self, partition: int) -> None:
        self.shared.discard(partition)
        self.behind.discard(partition)
        for tasks in (self.led, self.queue, self.demanded):
            tasks.pop(partition, None)


class RepairSchedule:
    """A node's schedule of anti-entropy comparisons. Times are monotonic milliseconds."""

    def __init__(self, me: bytes, ring: Ring, repair_s: float) -> None:
        self._repair_ms = int(repair_s * 1000)
        self._max_pause_s = repair_s / 10
        self._me = me
        # Each node has its own order, or several would send the same partition at the same time.
        self._rank = cache(lambda at: blake2b(b"%d" % at + me, digest_size=8).digest())
        self._ring: Ring | None = None
        self._owned: set[int] = set()
        self._missed: set[int] = set()
        self._others: dict[bytes, _Peer] = {}
        self._running: dict[ComparisonTask, None] = {}
        self._now_ms = self._first_round_ms = NEVER
        self._busy_ms = NEVER  # the last tick before which the node had clients
        self.failed = 0
        """The number of operator-requested comparisons that have failed."""
        self.is_unused = False
        """Whether the node is of a new cluster, and has no write yet that a peer could lack."""
        self.on_ring(ring)

    def on_ring(self, ring: Ring) -> None:
        before, self._ring = self._ring, ring
        for task in self._running:
            other = self._others[task.node]
            (other.demanded if task.demanded else other.queue)[task.partition] = None
        self._running.clear()
        owned = {slot // ring.copies for slot in ring.slots_of(self._me)}
        changed = [
            at
            for at in owned | self._owned
            if before is None or before.owners(at) != ring.owners(at)
        ]
        if before is not None:  # a new owner lacks what the previous one lacked
            self._missed |= owned - self._owned
        self._owned = owned
        for partition in sorted(changed, key=self._rank):
            self._move(partition, before.owners(partition) if before else (), ring)
        self._others = {node: other for node, other in self._others.items() if other.shared}
        self._missed = set(filter(self._is_behind, self._missed))
        for other in self._others.values() if changed else ():
            other.led = dict(sorted(other.led.items(), key=itemgetter(1)))

    def _move(self, partition: int, former: Collection[bytes], ring: Ring) -> None:
        owners = ring.owners(partition) if partition in self._owned else ()
        for node in former:
            if node in self._others and node not in owners:
                self._others[node].drop(partition)
        for place, node in enumerate(owners):
            if node == self._me:
                continue
            if node not in self._others:
                self._others[node] = _Peer(min(MAX_RETRY_S, self._max_pause_s))
            other = self._others[node]
            if former and partition not in other.shared:
                other.fall_behind([partition])  # a new owner lacks what the previous one lacked
            other.shared.add(partition)
            if owners.index(self._me) < place:
                other.led.setdefault(partition, NEVER)
            else:
                other.led.pop(partition, None)
                other.demanded.pop(partition, None)

    @property
    def demanded(self) -> int:
        return sum(len(other.demanded) for other in self._others.values())

    @property
    def is_urgent(self) -> bool:
        queued = any(other.demanded for other in self._others.values())
        return queued or any(task.demanded for task in self._running)

    @property
    def behind(self) -> int:
        """The number of partitions in which this node or another owner may have missed writes."""
        return len(set[int]().union(*(other.behind for other in self._others.values())))

    @property
    def missed(self) -> Set[int]:
        """The partitions that are behind because this node itself may have missed writes."""
        return self._owned if self._now_ms == NEVER else self._missed

    @property
    def has_uncompared(self) -> bool:
        """Whether a partition that has missed writes is yet to be compared with any other owner."""
        # Waiting for all owners would keep this true for as long as one of them is down.
        compared = (other.shared - other.behind for other in self._others.values())
        return bool(self._missed and self._others and self._missed.difference(*compared))

    def _is_behind(self, partition: int) -> bool:
        return any(partition in other.behind for other in self._others.values())

    @property
    def behind_with(self) -> list[bytes]:
        """The peers with which the partitions that are behind have yet to be compared."""
        return [node for node, other in self._others.items() if other.behind]

    def status(self) -> dict[str, Any]:
        oldest_ms = self.oldest_ms
        running = sum(task.demanded for task in self._running)
        return {
            "round_s": None if oldest_ms == NEVER else round((self._now_ms - oldest_ms) / 1000, 1),
            "demanded": self.demanded + running,
            "failed": self.failed,
        }

    @property
    def oldest_ms(self) -> int:
        """The monotonic time of the most overdue partition's last anti-entropy comparison."""
        oldest = (next(iter(other.led.values())) for other in self._others.values() if other.led)
        return min(oldest, default=self._now_ms)

    @property
    def wake_ms(self) -> int:
        others = self._others.values()
        if self._now_ms == NEVER or self._running or any(x.queue or x.demanded for x in others):
            return NEXT_TICK
        if not any(other.led for other in others):
            return NO_TICK
        return max(self._first_round_ms, self.oldest_ms + self._repair_ms)

    def on_tick(
        self, now_ms: int, unreachable: frozenset[bytes], is_quiet: bool = True, idle: float = 1.0
    ) -> None:
        if self._now_ms == NEVER:
            self._first_round_ms = now_ms + self._pause_ms(FIRST_ROUND_S)
        spread_s = SPREAD_S + SPREAD_BY_LOAD_S * (1 - idle)
        share = min(now_ms - self._now_ms, BUSY_FOR_MS) / max(1, self._pause_ms(spread_s))
        self._now_ms = now_ms
        self._busy_ms = self._busy_ms if is_quiet else now_ms
        is_busy = now_ms < self._busy_ms + BUSY_FOR_MS
        for node, other in self._others.items():
            other.quota = ceil(share * len(other.shared)) if is_busy else inf
            if is_busy and now_ms < other.back_ms + self._pause_ms(HINTS_FIRST_S):
                other.quota = 0
            other.reachable = node not in unreachable
            if not other.reachable:
                self.on_interrupted(node, now_ms)
                self.failed += len(other.demanded)
                other.demanded.clear()

    def on_interrupted(self, node: bytes, now_ms: int) -> None:
        """Note that the peer `node` was unreachable until now, so that either may lack writes."""
        if node in self._others and not self.is_unused:
            self._after_outage(self._others[node], now_ms)

    def on_absent(self, now_ms: int) -> None:
        """Note that this node may have missed any write until now."""
        self._missed |= self._owned
        for other in self._others.values():
            self._after_outage(other, now_ms)

    def on_missed(self, partitions: Iterable[int]) -> None:
        """Note that this node has missed writes to `partitions`, which other owners have."""
        missed = self._owned.intersection(partitions)
        self._missed |= missed
        for other in self._others.values():
            other.fall_behind(sorted(missed & other.shared, key=self._rank))

    def _after_outage(self, other: _Peer, now_ms: int) -> None:
        if not other.is_all_queued:
            other.fall_behind(sorted(other.shared, key=self._rank))
            other.is_all_queued = True
        other.retries.reset()
        other.back_ms = now_ms
        other.resume_ms = NEVER

    def _pause_ms(self, pause_s: float) -> int:
        return int(min(pause_s, self._max_pause_s) * 1000)

    def on_demand(self, partitions: Iterable[int], unreachable: frozenset[bytes]) -> list[bytes]:
        """Schedule anti-entropy for `partitions` now. Return the peers skipped as unreachable."""
        wanted = set(partitions)
        skipped_nodes = []
        for node, other in self._others.items():
            mine = sorted(wanted.intersection(other.led))
            if node not in unreachable:
                other.demanded.update(dict.fromkeys(mine))
            elif mine:
                skipped_nodes.append(node)
        return skipped_nodes

    def next(self) -> ComparisonTask | None:
        for node, other in self._others.items():
            if other.reachable and other.demanded:
                partition = next(iter(other.demanded))
                del other.demanded[partition]
                return self._take(ComparisonTask(partition, node, True, True))
        for node, other in self._others.items():
            is_ready = other.reachable and other.quota > 0 and other.resume_ms <= self._now_ms
            if is_ready and (due := self._due(node)) is not None:
                del other.queue[due]
                other.quota -= 1
                other.is_all_queued = False
                # Move this owner to the end, so that no other owner waits for ever.
                self._others[node] = self._others.pop(node)
                return self._take(ComparisonTask(due, node, due in other.led, False))
        return None

    def _take(self, task: ComparisonTask) -> ComparisonTask:
        self._running[task] = None
        return task

    def on_end(self, task: ComparisonTask, began_ms: int, is_done: bool) -> None:
        if task not in self._running:
            return  # the ring has changed, and `on_ring` has scheduled it again
        del self._running[task]
        other, partition = self._others[task.node], task.partition
        if task.demanded:
            self.failed += not is_done
        elif is_done:
            other.retries.reset()
            if other.led.pop(partition, None) is not None:
                other.led[partition] = began_ms
            if partition not in other.queue:  # else it fell behind again during the comparison
                other.behind.discard(partition)
                if partition in self._missed and not self._is_behind(partition):
                    self._missed.remove(partition)
        else:
            other.queue[partition] = None
            pause_ms = self._pause_ms(other.retries.next_s())
            other.resume_ms = max(other.resume_ms, self._now_ms + pause_ms)

    def _due(self, node: bytes) -> int | None:
        """Queue the next periodic comparison with `node` if it is due. Return the queue's first."""
        other = self._others[node]
        is_searched = other.queue and other.searched_ms == self._now_ms  # slow with a long queue
        if self._now_ms >= self._first_round_ms and not is_searched:
            other.searched_ms = self._now_ms
            for partition, began_ms in other.led.items():
                if began_ms + self._repair_ms > self._now_ms:
                    break
                if partition in other.queue:
                    continue
                if ComparisonTask(partition, node, True, False) not in self._running:
                    other.queue[partition] = None
                    break
        return next(iter(other.queue), None)
