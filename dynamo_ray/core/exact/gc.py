"""Schedules garbage collection of linearizable keys: expired values, tombstones, Paxos promises.

    changed key ──► index by due time ──► queue of its partition ──► `Remover`
    (or one found at startup, or after a transfer)

An expired value is replaced with a tombstone. A tombstone is removed once the writes before it can
no longer be retried. A value without a TTL is in no index, and costs nothing.

To save a Paxos round, a busy node keeps a small expired value until its tombstone could be removed
too. It also batches keys by partition, as each removal logs the partition's GC watermark.

The partition's first reachable owner does this work. The others step in later, in case it lacks the
key or has failed. If an owner blocks tombstone removal for long, a compaction bypasses that owner.

The work runs in short steps that grow with the client load, so that removal keeps up with writes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from operator import itemgetter

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.content import (
    ID_RETENTION_MS,
)
from dynamo_ray.core.exact.cutoffs import Compactor
from dynamo_ray.core.exact.due_index import BUCKET_MS, DueIndex
from dynamo_ray.core.exact.gc_rules import Garbage
from dynamo_ray.core.exact.registers import KeyRef
from dynamo_ray.core.exact.removal import Remover
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect, Wake

# Without clients' operations, a step removes this many keys of each kind, and checks this many.
REMOVALS_PER_STEP, CHECKS_PER_STEP = 128, 1024
REMOVALS_PER_OPERATION = 2
MAX_IN_FLIGHT = 4096  # keys of each kind
PAUSE_MS, EARLY_MS = 10, 2  # between steps; how early a timer may fire
FIRST_BACKOFF_SHARE = 64  # the pause after a failure doubles from this share of ID_RETENTION_MS
COMPACTION_PAUSE_SHARE = 4  # a partition's compactions are this share of ID_RETENTION_MS apart
MAX_PAUSES = 32  # how much longer that pause gets while compactions fail to clear a cutoff
COMPACTION_KEYS_SHARE = 4  # a compaction lists all keys, so it waits for this share of tombstones
BUSY_OPERATIONS, BUSY_WINDOW_MS = 500, 1000  # a node is busy with so many operations in this time
BUSY_PERIOD_SHARE = 32  # it then collects in each partition once in this share of ID_RETENTION_MS
QueueId = tuple[int, Garbage]  # the partition, and the kind of its keys in the queue


class GarbageCollector:
    def __init__(
        self, me: bytes, acceptor: Acceptor, remover: Remover, compactor: Compactor, ring: Ring
    ) -> None:
        self._compactor = compactor
        self._me = me
        self._acceptor = acceptor
        self._remover = remover
        self._ring = ring
        self._unreachable: frozenset[bytes] = frozenset()
        self._ranks: dict[int, int | None] = {}
        self._index = DueIndex()
        self._queues: dict[QueueId, dict[bytes, None]] = {}
        self._backoffs: dict[QueueId, tuple[int, int]] = {}  # the end and length of the last pause
        self._compactions: dict[int, tuple[int, int]] = {}
        """For each partition that needs a compaction, the end and length of the pause before it."""
        self._due: list[int] = []  # those whose pause has ended, the longest overdue last
        self._to_clear: list[int] = []  # due partitions that only need their cutoff cleared
        self._clearing: int | None = None  # the partition last taken from `_to_clear`
        self._survey_ms = 0
        self._unseen = {p for p in range(ring.partitions) if me in ring.owners(p)}
        """The partitions whose registers must still be indexed."""
        self._walking: tuple[int, list[bytes]] = 0, []
        self._operations = 0
        self._window_end_ms = self._window_operations = 0
        self._is_busy = False
        self._credit: Counter[Garbage] = Counter()  # how many keys the next batch may have
        self._wake_ms: int | None = None
        self._now_ms = 0

    @property
    def tracked_keys(self) -> int:
        return len(self._index) + sum(map(len, self._queues.values()))

    def on_operations(self, count: int) -> None:
        self._operations += count
        self._window_operations += count

    def on_ring(self, ring: Ring) -> None:
        before, self._ring = self._ring, ring
        self._ranks.clear()
        for slot in ring.slots_of(self._me):
            if self._me not in before.owners(partition := slot // ring.copies):
                self._unseen.add(partition)

    def on_tick(self, now_ms: int, unreachable: frozenset[bytes]) -> list[Effect]:
        if unreachable != self._unreachable:
            self._unreachable, before = unreachable, self._ranks
            self._ranks = {}
            # Where this node has become the first owner, its keys must not wait for another one.
            self._unseen.update(p for p, rank in before.items() if rank and self._rank(p) == 0)
        if now_ms >= self._window_end_ms:
            self._is_busy = self._window_operations >= BUSY_OPERATIONS
            self._window_end_ms, self._window_operations = now_ms + BUSY_WINDOW_MS, 0
        return self._step(now_ms) + self._compact(now_ms)

    def on_wake(self, now_ms: int) -> list[Effect]:
        is_due = self._wake_ms is not None and now_ms + EARLY_MS >= self._wake_ms
        return self._step(now_ms) if is_due else []

    def _step(self, now_ms: int) -> list[Effect]:
        self._now_ms = now_ms
        wall_ms = now_ms + (self._acceptor.wall_offset_ms or 0)
        self._remover.old_before_ms = wall_ms - ID_RETENTION_MS
        extra, self._operations = REMOVALS_PER_OPERATION * self._operations, 0
        self._back_off()
        self._schedule(self._acceptor.registers.take_changed())
        self._schedule(self._walk())
        max_checks = CHECKS_PER_STEP + 2 * extra
        due = self._index.pop_due(now_ms, max_checks)
        self._enqueue(due)
        has_more = len(due) == max_checks or bool(self._unseen or self._walking[1])
        out: list[Effect] = []
        for kind in Garbage if self._queues else ():
            self._credit[kind] += extra
            in_flight = self._remover.in_flight[kind]
            assert 0 <= in_flight <= MAX_IN_FLIGHT
            # Unless clients' operations call for more, wait for the last batch to finish. Otherwise
            # a backlog would fill the queues of busy owners, and clients would time out behind it.
            if in_flight and self._credit[kind] < REMOVALS_PER_STEP:
                has_more = True
                continue
            most = min(max(REMOVALS_PER_STEP, self._credit.pop(kind)), MAX_IN_FLIGHT - in_flight)
            if places := self._dequeue(kind, most):
                out += self._remover.remove(kind, places, self._unreachable, now_ms)
                has_more |= len(places) == most
        self._wake_ms = now_ms + PAUSE_MS if has_more else None
        return [*out, Wake(PAUSE_MS)] if has_more else out

    def _compact(self, now_ms: int) -> list[Effect]:
        """Start the compactions that are due.

        They remove tombstones while an owner is down, and run again to clean up once it is back.
        """
        least_ms, before = ID_RETENTION_MS // COMPACTION_PAUSE_SHARE, self._compactions
        if now_ms >= self._survey_ms:  # with thousands of partitions, too slow for every tick
            self._survey_ms, first = now_ms + least_ms // 8, (now_ms + least_ms, least_ms)
            partitions = self._blocked().union(filter(self._is_recovered, self._acceptor.cutoffs))
            self._compactions = {one: before.get(one, first) for one in partitions}
            pauses = sorted(self._compactions.items(), key=itemgetter(1), reverse=True)
            self._due, self._to_clear = [], []
            for one in [one for one, (end_ms, _) in pauses if end_ms <= now_ms]:
                may_wait = self._is_recovered(one) and not self._has_backlog(one)
                (self._to_clear if may_wait else self._due).append(one)
        out: list[Effect] = []
        # Clearing a cutoff rewrites most of the partition's keys, and clients' operations would
        # queue behind several such compactions.
        while self._to_clear and not self._compactor.is_running(self._clearing):
            self._clearing = self._to_clear.pop()
            out += self._begin_compaction(self._clearing, least_ms)
        while self._due and not self._compactor.is_busy:
            out += self._begin_compaction(self._due.pop(), least_ms)
        return out

    def _begin_compaction(self, partition: int, least_ms: int) -> list[Effect]:
        has_backlog = self._has_backlog(partition)
        is_needed = has_backlog or self._is_recovered(partition)
        if not is_needed or not self._compactor.may_begin(partition, self._unreachable):
            return []
        # A cutoff stays for as long as a reachable owner cannot vote, which may be days.
        longer_ms = min(2 * self._compactions[partition][1], MAX_PAUSES * least_ms)
        pause_ms = least_ms if has_backlog else longer_ms
        self._compactions[partition] = self._now_ms + pause_ms, pause_ms
        return self._compactor.begin(partition, self._unreachable)

    def _is_recovered(self, partition: int) -> bool:
        """True if all owners are reachable again after one of them missed a tombstone removal."""
        has_all = self._unreachable.isdisjoint(self._ring.owners(partition))
        return has_all and partition in self._acceptor.cutoffs

    def _blocked(self) -> set[int]:
        """Return the partitions whose tombstone removal must wait, or failed on the last try."""
        ids = [*self._backoffs, *(id_ for id_ in self._queues if not self._may_try(id_))]
        return {partition for partition, kind in ids if kind is Garbage.TOMBSTONE}

    def _has_backlog(self, partition: int) -> bool:
        id_ = partition, Garbage.TOMBSTONE
        if id_ not in self._queues or self._may_try(id_):
            return False
        stored = self._acceptor.registers.maps[partition]
        return len(self._queues[id_]) * COMPACTION_KEYS_SHARE >= len(stored)

    def _walk(self) -> list[KeyRef]:
        """Return the next batch of (partition, key) pairs in a scan of stored keys for garbage."""
        places: list[KeyRef] = []
        while len(places) < CHECKS_PER_STEP and (self._walking[1] or self._unseen):
            if not self._walking[1]:
                partition = self._unseen.pop()
                self._walking = partition, list(self._acceptor.registers.maps[partition])
            partition, keys = self._walking
            places += [(partition, key) for key in keys[-CHECKS_PER_STEP:]]
            del keys[-CHECKS_PER_STEP:]
        return places

    def _schedule(self, places: Collection[KeyRef]) -> None:
        index, now_ms = self._index, self._now_ms
        index.discard_all(places)
        self._unqueue(places)
        period_ms = ID_RETENTION_MS // BUSY_PERIOD_SHARE if self._is_busy else 1
        for partition, key, _, wait_ms, later_ms in self._examine(places):
            # An owner's turn counts from now at the earliest. Otherwise all owners would begin at
            # once after a restart, or if their system clocks are skewed.
            due_ms = now_ms + later_ms + (wait_ms if wait_ms > 0 else 0)
            index.add(partition, key, due_ms + (partition * BUCKET_MS - due_ms) % period_ms, now_ms)

    def _unqueue(self, places: Collection[KeyRef]) -> None:
        # These queues stand still while an owner is down, and would keep removed keys for ever.
        queues = {p: keys for (p, kind), keys in self._queues.items() if kind is Garbage.TOMBSTONE}
        for partition, key in places if queues else ():
            if (keys := queues.get(partition)) and keys.pop(key, False) is None and not keys:
                del self._queues[partition, Garbage.TOMBSTONE]

    def _enqueue(self, places: Collection[KeyRef]) -> None:
        now_ms = self._now_ms
        for partition, key, kind, wait_ms, later_ms in self._examine(places):
            if wait_ms + later_ms > 0:
                self._index.add(partition, key, now_ms + wait_ms + later_ms, now_ms)
            else:
                self._queues.setdefault((partition, kind), {})[key] = None

    def _examine(
        self, places: Collection[KeyRef]
    ) -> Iterator[tuple[int, bytes, Garbage, int, int]]:
        """Yield (partition, key, kind, due_in_ms, extra_wait_ms) for present and future garbage.

        `due_in_ms` is negative if the key is overdue. This node waits `extra_wait_ms` longer, so
        that another owner can remove the key first.
        """
        remover = self._remover
        found = remover.rules.examine(self._acceptor, places, self._now_ms, remover.old_before_ms)
        for partition, key, kind, wait_ms, busy_ms in found:
            if (rank := self._rank(partition)) is None:
                continue
            if kind is Garbage.PROMISE:  # due a while after its last change, when it was given up
                yield partition, key, kind, -ID_RETENTION_MS, ID_RETENTION_MS
            # The other owners cannot know whether the first is busy. The limit is for writes whose
            # timestamps are ahead.
            elif (rank or self._is_busy) and busy_ms <= wait_ms + ID_RETENTION_MS:
                yield partition, key, kind, busy_ms, rank * ID_RETENTION_MS
            else:
                yield partition, key, kind, wait_ms, rank * ID_RETENTION_MS

    def _rank(self, partition: int) -> int | None:
        """Return this node's index among the partition's reachable owners; None for a non-owner."""
        if partition not in self._ranks:
            owners = self._ring.owners(partition)
            up = [node for node in owners if node == self._me or node not in self._unreachable]
            self._ranks[partition] = up.index(self._me) if self._me in up else None
        return self._ranks[partition]

    def _dequeue(self, kind: Garbage, most: int) -> list[KeyRef]:
        """Dequeue up to `most` keys to garbage-collect, skipping partitions that must wait."""
        places: list[KeyRef] = []
        for id_ in [id_ for id_ in self._queues if id_[1] is kind]:
            if len(places) >= most:
                break
            partition = id_[0]
            if self._rank(partition) is None:
                del self._queues[id_]
            elif self._may_try(id_):
                keys = self._queues.pop(id_)
                count = min(len(keys), most - len(places))
                places += [(partition, keys.popitem()[0]) for _ in range(count)]
                if keys:
                    self._queues[id_] = keys  # at the end, so that partitions take turns
        return places

    def _may_try(self, id_: QueueId) -> bool:
        partition, kind = id_
        if id_ in self._backoffs and self._now_ms < self._backoffs[id_][0]:
            return False
        away = self._unreachable.intersection(self._ring.owners(partition))
        has_owners = self._ring.copies - len(away) >= kind.owners_needed(self._ring.copies)
        return has_owners and self._acceptor.votes_for(partition)

    def _back_off(self) -> None:
        """Pause garbage collection in partitions where it has failed, with exponential backoff."""
        for id_, has_failed in self._remover.take_outcomes().items():
            until_ms, pause_ms = self._backoffs.get(id_, (0, 0))
            if not has_failed:
                self._backoffs.pop(id_, None)
            elif until_ms <= self._now_ms:
                least_ms = ID_RETENTION_MS // FIRST_BACKOFF_SHARE
                pause_ms = min(max(2 * pause_ms, least_ms), ID_RETENTION_MS)
                self._backoffs[id_] = self._now_ms + pause_ms, pause_ms
