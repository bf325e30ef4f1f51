"""Schedules garbage collection of linearizable keys: expired values, tombstones, Paxos promises.

An expired value is replaced with a tombstone. A tombstone is removed once the writes before it can
no longer be retried. For small values, a busy node postpones the first step and does both together,
which saves a Paxos round.

Keys are indexed by due time when they change, at startup and after a transfer. A value without a
TTL is not indexed, and costs nothing.

Keys that are due go to `Remover` in batches per partition, because each removal also logs the
partition's metadata. The batches grow with the client load, to keep up with writes.

The partition's first reachable owner does this work. The other owners wait longer, and then collect
whatever it missed. If an owner stays unavailable, compaction.py removes tombstones without it.
"""

from collections import Counter, defaultdict
from operator import itemgetter

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.content import ID_RETENTION_MS
from dynamo_ray.core.exact.cutoffs import Compactor
from dynamo_ray.core.exact.gc_rules import Garbage, QueueId, Queues, Timing
from dynamo_ray.core.exact.registers import Keys
from dynamo_ray.core.exact.removal import Remover
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect, Wake
from dynamo_ray.core.pace import NEXT_TICK, NO_TICK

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
BUSY_STEP_SCALE = 4  # its steps are then this much larger and rarer, which saves messages
BUSY_PERIOD_SHARE = 32  # it then collects in each partition once in this share of ID_RETENTION_MS


class GarbageCollector:
    """Decides when one node collects the expired values, tombstones and promises of exact keys.

    _ranks     for each owned partition, this node's position among its reachable owners. The owner
               at position 0 collects first
    _queues    the keys that are due, and wait to be passed to `_remover` in batches
    _remover   removes a batch of keys, together with the other owners
    _walking   the partition that is being indexed, and its remaining keys
    _is_busy   whether clients have recently sent many operations, so that work is batched more
    """

    def __init__(
        self, me: bytes, acceptor: Acceptor, remover: Remover, compactor: Compactor, ring: Ring
    ) -> None:
        self._compactor = compactor
        self._me = me
        self._acceptor = acceptor
        self._remover = remover
        self._ring = ring
        self._unreachable: frozenset[bytes] = frozenset()
        self._ranks = self._find_ranks()
        self._queues: Queues = defaultdict(dict)
        self._backoffs: dict[QueueId, tuple[int, int]] = {}  # the end and length of the last pause
        self._compactions: dict[int, tuple[int, int]] = {}
        """For each partition that needs a compaction, the end and length of the pause before it."""
        self._due: list[int] = []  # those whose pause has ended, the longest overdue last
        self._to_clear: list[int] = []  # due partitions that only need their cutoff cleared
        self._clearing: int | None = None  # the partition last taken from `_to_clear`
        self._survey_ms = 0
        self._unseen = set(self._ranks)
        """The partitions whose registers must still be indexed."""
        self._walking: tuple[int, list[bytes]] = 0, []
        self._operations = 0
        self._window_end_ms = self._window_operations = 0
        self._is_busy = False
        self._credit: Counter[Garbage] = Counter()  # how many keys the next batch may have
        self._wake_ms: int | None = None
        self._now_ms = 0

    @property
    def queued_keys(self) -> int:
        return sum(map(len, self._queues.values()))

    def on_operations(self, count: int) -> None:
        self._operations += count
        self._window_operations += count

    def on_ring(self, ring: Ring) -> None:
        self._ring = ring
        before, self._ranks = self._ranks, self._find_ranks()
        self._unseen.update(p for p in self._ranks if p not in before)

    @property
    def wake_ms(self) -> int:
        acceptor = self._acceptor
        has_keys = acceptor.registers.changed or self._unseen or self._walking[1]
        if has_keys or any(self._queues.values()) or self._compactions or acceptor.cutoffs:
            return NEXT_TICK
        due_ms = acceptor.timers.first_due_ms()
        survey_ms = self._survey_ms if self._backoffs else NO_TICK
        return survey_ms if due_ms is None else min(due_ms, survey_ms)

    def on_tick(self, now_ms: int, unreachable: frozenset[bytes]) -> list[Effect]:
        if unreachable != self._unreachable:
            self._unreachable, before = unreachable, self._ranks
            self._ranks = self._find_ranks()
            # Where this node has become the first owner, its keys must not wait for another one.
            self._unseen.update(p for p, rank in before.items() if rank and self._ranks[p] == 0)
        if now_ms >= self._window_end_ms:
            self._is_busy = self._window_operations >= BUSY_OPERATIONS
            self._window_end_ms, self._window_operations = now_ms + BUSY_WINDOW_MS, 0
        self._schedule(self._acceptor.registers.take_changed(), self._timing(now_ms))
        return self._step(now_ms) + self._compact(now_ms)

    def on_wake(self, now_ms: int) -> list[Effect]:
        is_due = self._wake_ms is not None and now_ms + EARLY_MS >= self._wake_ms
        return self._step(now_ms) if is_due else []

    def _timing(self, now_ms: int) -> Timing:
        old_ms = now_ms + (self._acceptor.wall_offset_ms or 0) - ID_RETENTION_MS
        period_ms = ID_RETENTION_MS // BUSY_PERIOD_SHARE if self._is_busy else 1
        return Timing(now_ms, old_ms, ID_RETENTION_MS, self._is_busy, period_ms, self._ranks)

    def _step(self, now_ms: int) -> list[Effect]:
        timing, scale = self._timing(now_ms), BUSY_STEP_SCALE if self._is_busy else 1
        self._now_ms, self._remover.old_before_ms = now_ms, timing.old_before_ms
        quota, pause_ms = scale * REMOVALS_PER_STEP, scale * PAUSE_MS
        extra, self._operations = REMOVALS_PER_OPERATION * self._operations, 0
        self._back_off()
        self._schedule(self._walk(scale * CHECKS_PER_STEP), timing)
        # A backlog stays in the timers, where it takes less memory and is removed oldest first.
        max_checks = max(0, scale * CHECKS_PER_STEP + 2 * extra - self._ready_to_expire())
        if due := self._acceptor.timers.pop_due(now_ms, max_checks):
            self._remover.rules.enqueue(self._acceptor, due, timing, self._queues)
        has_more = len(due) == max_checks or bool(self._unseen or self._walking[1])
        out: list[Effect] = []
        for kind in Garbage if self._queues else ():
            self._credit[kind] += extra
            in_flight = self._remover.in_flight[kind]
            assert 0 <= in_flight <= MAX_IN_FLIGHT
            # Unless clients' operations call for more, wait for the last batch to finish. Otherwise
            # a backlog would fill the queues of busy owners, and clients would time out behind it.
            if in_flight and self._credit[kind] < quota:
                has_more = True
                continue
            most = min(max(quota, self._credit.pop(kind)), MAX_IN_FLIGHT - in_flight)
            groups = self._dequeue(kind, most)
            has_more |= sum(map(len, groups.values())) == most
            for owners, keys in groups.items():
                nodes = [one for one in owners if one == self._me or one not in self._unreachable]
                out += self._remover.remove(kind, keys, nodes, now_ms)
        self._wake_ms = now_ms + pause_ms if has_more else None
        return [*out, Wake(pause_ms)] if has_more else out

    def _ready_to_expire(self) -> int:
        """Count the expired values that are queued for deletion, except in blocked partitions."""
        ready = [id_ for id_ in self._queues if id_[1] is Garbage.EXPIRED and self._may_try(id_)]
        return sum(len(self._queues[id_]) for id_ in ready)

    def _compact(self, now_ms: int) -> list[Effect]:
        """Start the tombstone compactions (compaction.py) that are due."""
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

    def on_owner_back(self, partition: int) -> None:
        """End the long pause after compactions in which one of the owners could not vote."""
        least_ms = ID_RETENTION_MS // COMPACTION_PAUSE_SHARE
        if self._compactions.get(partition, (0, 0))[1] > least_ms:
            self._compactions[partition] = self._now_ms, least_ms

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

    def _walk(self, most: int) -> Keys:
        """Return the next stored keys to check for garbage, up to `most`, resuming the scan."""
        batch: Keys = {}
        while most and (self._walking[1] or self._unseen):
            if not self._walking[1]:
                partition = self._unseen.pop()
                self._walking = partition, list(self._acceptor.registers.maps[partition])
            partition, keys = self._walking
            taken = keys[-most:]
            del keys[-most:]
            batch |= dict.fromkeys(taken, partition)
            most -= len(taken) or 1  # thousands of empty partitions take time too
        return batch

    def _schedule(self, changed: Keys, timing: Timing) -> None:
        if changed:
            self._unqueue(changed)
            self._remover.rules.schedule(self._acceptor, changed, timing)

    def _unqueue(self, changed: Keys) -> None:
        # These queues stand still while an owner is down, and would keep removed keys for ever.
        queues = {p: keys for (p, kind), keys in self._queues.items() if kind is Garbage.TOMBSTONE}
        for key, partition in changed.items() if queues else ():
            if (keys := queues.get(partition)) and keys.pop(key, False) is None and not keys:
                del self._queues[partition, Garbage.TOMBSTONE]

    def _find_ranks(self) -> dict[int, int]:
        """Return {owned partition: this node's index among its reachable owners}."""
        ring, down = self._ring, self._unreachable - {self._me}
        ranks = {
            owners: [one for one in owners if one not in down].index(self._me)
            for owners in ring.route_owners
            if self._me in owners
        }
        owned = [slot // ring.copies for slot in ring.slots_of(self._me)]
        return {partition: ranks[ring.owners(partition)] for partition in owned}

    def _dequeue(self, kind: Garbage, most: int) -> dict[tuple[bytes, ...], Keys]:
        """Dequeue up to `most` keys to garbage-collect, grouped by their replica sets.

        Skips a partition while it is backing off after a failure, too few of its replicas are
        reachable, or this node cannot vote in its Paxos rounds.
        """
        groups: dict[tuple[bytes, ...], Keys] = defaultdict(dict)
        for id_ in [id_ for id_ in self._queues if id_[1] is kind]:
            if most == 0:
                break
            partition = id_[0]
            if partition not in self._ranks:
                del self._queues[id_]
            elif self._may_try(id_):
                queue = self._queues.pop(id_)
                keys = queue if len(queue) <= most else [queue.popitem()[0] for _ in range(most)]
                groups[self._ring.owners(partition)] |= dict.fromkeys(keys, partition)
                most -= len(keys)
                if keys is not queue:
                    self._queues[id_] = queue  # at the end, so that partitions take turns
        return groups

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
