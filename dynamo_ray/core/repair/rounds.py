"""The anti-entropy schedule: which partition to compare with which owner next (Dynamo §4.7).

Of any two owners of a partition, the earlier one in the preference list *leads*, which means that
it starts a comparison every `times.repair_s` seconds. Either owner also starts one when the other
becomes reachable again. Comparisons that an operator requests run first, and failed periodic ones
are retried after a pause.
"""

# The schedule is kept only in memory, so after a restart all comparisons that a node leads are due.

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from operator import itemgetter
from typing import Any, NamedTuple

from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.repair.pace import NEVER

REJOIN_DELAY_S = 2.0  # lets a node that is back get its hints before it is compared
RETRY_S = 10.0


class ComparisonTask(NamedTuple):
    """A scheduled anti-entropy comparison of `partition` with the peer `node`."""

    partition: int
    node: bytes
    leads: bool  # whether this node, rather than the peer, starts the periodic comparisons
    demanded: bool  # whether an operator requested this comparison
    only_if_complete: bool = False  # whether the peer's doubted copy was merged before


class _Peer:
    """The anti-entropy comparisons that are scheduled with one other node."""

    __slots__ = ("demanded", "follows", "last_down_ms", "leads", "reachable", "retries")

    def __init__(self, now_ms: int) -> None:
        self.leads: deque[tuple[int, int]] = deque()
        self.follows: deque[tuple[int, int]] = deque()
        self.retries: deque[tuple[int, int, bool]] = deque()  # partition, due time, leads
        self.demanded: dict[int, None] = {}
        self.last_down_ms = now_ms
        self.reachable = False

    def pop_tasks(self, partitions: Collection[int]) -> list[tuple[int, int]]:
        out = [task for task in (*self.leads, *self.follows) if task[0] in partitions]
        if out:
            self.leads = deque(task for task in self.leads if task[0] not in partitions)
            self.follows = deque(task for task in self.follows if task[0] not in partitions)
        for partition in partitions:
            self.demanded.pop(partition, None)
        return out

    def sort_tasks(self) -> _Peer:
        self.leads = deque(sorted(self.leads, key=itemgetter(1)))
        self.follows = deque(sorted(self.follows, key=itemgetter(1)))
        return self


class RepairSchedule:
    """A node's schedule of anti-entropy comparisons. Times are monotonic milliseconds."""

    def __init__(self, me: bytes, ring: Ring, repair_s: float) -> None:
        self._repair_ms = int(repair_s * 1000)
        self._rejoin_delay_ms = int(min(REJOIN_DELAY_S, repair_s / 10) * 1000)
        self._retry_ms = int(min(RETRY_S, repair_s / 10) * 1000)
        self._me = me
        self._ring: Ring | None = None
        self._owned: set[int] = set()
        self._others: dict[bytes, _Peer] = {}
        self._running: set[ComparisonTask] = set()
        self._now_ms = NEVER
        self.failed = 0
        """The number of operator-requested comparisons that have failed."""
        self.on_ring(ring)

    def on_ring(self, ring: Ring) -> None:
        before, self._ring = self._ring, ring
        affected = {task.partition for task in self._running}
        affected.update(at for other in self._others.values() for at, _, _ in other.retries)
        owned = {slot // ring.copies for slot in ring.slots_of(self._me)}
        affected.update(
            at
            for at in owned | self._owned
            if before is None or before.owners(at) != ring.owners(at)
        )
        self._owned = owned
        demanded = {(task.partition, task.node) for task in self._running if task.demanded}
        self._running.clear()
        begun: dict[tuple[int, bytes], int] = {}
        for node, other in self._others.items():
            other.retries.clear()
            demanded.update((at, node) for at in affected & other.demanded.keys())
            begun |= {(at, node): when for at, when in other.pop_tasks(affected)}
        for partition in sorted(affected):
            self._add_partition(partition, ring.owners(partition), begun, demanded)
        self._others = {
            node: other.sort_tasks()
            for node, other in self._others.items()
            if other.leads or other.follows
        }

    def _add_partition(
        self,
        partition: int,
        owners: Sequence[bytes],
        begun: Mapping[tuple[int, bytes], int],
        demanded: Collection[tuple[int, bytes]],
    ) -> None:
        mine = owners.index(self._me) if self._me in owners else len(owners)
        for place, node in enumerate(owners):
            if mine in (place, len(owners)):
                continue
            if node not in self._others:
                self._others[node] = _Peer(self._now_ms)
            other, leads = self._others[node], mine < place
            at = begun.get((partition, node), NEVER if leads else self._now_ms)
            (other.leads if leads else other.follows).append((partition, at))
            if leads and (partition, node) in demanded:
                other.demanded[partition] = None

    @property
    def demanded(self) -> int:
        return sum(len(other.demanded) for other in self._others.values())

    @property
    def is_urgent(self) -> bool:
        queued = any(other.demanded for other in self._others.values())
        return queued or any(task.demanded for task in self._running)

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
        oldest = self._now_ms
        for other in self._others.values():
            if any(leads for _, _, leads in other.retries):
                return NEVER
            if other.leads:
                oldest = min(oldest, other.leads[0][1])
        return oldest

    def on_tick(self, now_ms: int, unreachable: frozenset[bytes]) -> None:
        for node, other in self._others.items():
            other.reachable = node not in unreachable
            if self._now_ms == NEVER:
                other.last_down_ms = now_ms - 1
                other.follows = deque((partition, now_ms) for partition, _ in other.follows)
            if not other.reachable:
                other.last_down_ms = now_ms
                self.failed += len(other.demanded)
                other.demanded.clear()
        self._now_ms = now_ms

    def on_demand(self, partitions: Iterable[int], unreachable: frozenset[bytes]) -> list[bytes]:
        """Schedule anti-entropy for `partitions` now. Return the peers skipped as unreachable."""
        wanted = set(partitions)
        skipped_nodes = []
        for node, other in self._others.items():
            led = [p for p, _ in other.leads] + [p for p, _, leads in other.retries if leads]
            mine = sorted(wanted.intersection(led))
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
            if other.reachable and other.last_down_ms + self._rejoin_delay_ms <= self._now_ms:
                due = self._due(other)
                if due is not None:
                    # Move this owner to the end, so that no other owner waits for ever.
                    self._others[node] = self._others.pop(node)
                    return self._take(ComparisonTask(due[0], node, due[1], False))
        return None

    def _take(self, task: ComparisonTask) -> ComparisonTask:
        self._running.add(task)
        return task

    def on_end(self, task: ComparisonTask, began_ms: int, is_done: bool) -> None:
        if task not in self._running:
            return  # the ring has changed, and `on_ring` has scheduled it again
        self._running.remove(task)
        other = self._others[task.node]
        if task.demanded:
            self.failed += not is_done
        elif is_done:
            (other.leads if task.leads else other.follows).append((task.partition, began_ms))
        else:
            other.retries.append((task.partition, self._now_ms + self._retry_ms, task.leads))

    def _due(self, other: _Peer) -> tuple[int, bool] | None:
        turn_ms = max(self._now_ms - self._repair_ms, other.last_down_ms)
        overdue_ms = turn_ms - other.leads[0][1] if other.leads else -1
        # A comparison that the peer's outage calls for has been due since the peer came back.
        missed = [q for q in (other.leads, other.follows) if q and q[0][1] <= other.last_down_ms]
        back_ms = self._now_ms - other.last_down_ms if missed else 0
        # Whichever is more overdue goes first, so failing partitions cannot starve the others.
        if other.retries and self._now_ms - other.retries[0][1] >= max(back_ms, overdue_ms):
            partition, _, leads = other.retries.popleft()
            return partition, leads
        if missed:  # before the periodic ones, which may always be overdue
            return missed[0].popleft()[0], missed[0] is other.leads
        if overdue_ms >= 0:
            return other.leads.popleft()[0], True
        return None
