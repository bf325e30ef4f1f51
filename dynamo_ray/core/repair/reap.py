"""The joint removal of tombstones and idle clock entries, which repair/sweep.py finds.

The first owner of a partition removes a dead key as follows:

    1. It asks all storage nodes to confirm that the owners have fsynced the same state of the key,
       and that no other node holds the key (`Confirm`).
    2. It waits until all earlier messages have expired, so that no older copy is still in flight.
    3. It repeats the confirmation, and then tells the owners to remove the key (`Reap`).

Every node must confirm, so nothing is removed while any node is unreachable. The same steps remove
a writer's entry from a key's clock once none of that writer's versions is left. See the rules
joint-removal, backup-grace and bounded-clocks in docs/internals/invariants.md.
"""

# If only some owners remove a tombstone, anti-entropy restores it and it is removed again later. A
# clock entry may be removed even if its writer is still running, because a node that finds no entry
# of its own in a key's clock switches to a new writer id (rule new-dots).

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import compress
from operator import and_

from dynamo_ray.core.membership.cluster_time import TOLERANCE_S
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect, Send, Wake
from dynamo_ray.core.messages.repair import Confirm, Confirmed, Reap
from dynamo_ray.core.repair.backed_up import BackedUp
from dynamo_ray.core.replica.blocks import read_block
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.garbage import Due, Fate, Pruning, fate_of, pruning_of
from dynamo_ray.core.versions.pruning import digest_of_writers
from dynamo_ray.core.versions.self_contained import MARKED_MS
from dynamo_ray.core.versions.version import SIMPLE_HEAD, SIMPLE_WRITER, decode, digest

# After a key's expiry, nodes stop copying it, and a little later they drop it. The first wait
# covers differences between the members' times. The second keeps a node from getting the key back.
IGNORE_AFTER_S, DROP_AFTER_S = 10.0, 5.0
BATCH_KEYS = range(1000, 10_001)  # batches grow if they queue up
BATCH_BYTES = 1024 * 1024  # of keys, and of the states that each owner must hash
CLOCKS_PER_BATCH = 200
MAX_WAITING_KEYS = 2_000_000
FILL_MS = 1000  # each request costs every node an fsync, so a small batch waits for more keys


@dataclass(slots=True)
class ReapBatch:
    """Keys that are confirmed together: either dead ones, or live ones with their `prunings`."""

    backups: bytes  # `Due.backups` when the first key was chosen
    due_ms: int | None  # when to send the next Confirm; if None, the next tick sets it
    keys: list[bytes] = field(default_factory=list)
    partitions: list[int] = field(default_factory=list)
    digests: list[bytes] = field(default_factory=list)
    prunings: list[Pruning] = field(default_factory=list)
    claims: set[tuple[int, bool]] = field(default_factory=set)  # (partition, is for clocks)
    size: int = 0
    is_confirmed: bool = False

    @property
    def writers(self) -> Sequence[bytes | None]:
        return [b"".join(one.writers) for one in self.prunings] or [None] * len(self.keys)

    def keep(self, rows: Sequence[bool]) -> None:
        if not all(rows):
            self.keys = list(compress(self.keys, rows))
            self.partitions = list(compress(self.partitions, rows))
            self.digests = list(compress(self.digests, rows))
            self.prunings = list(compress(self.prunings, rows))


class Reaper:
    def __init__(self, replica: Replica, ring: Ring, settings: Settings) -> None:
        times = settings.times
        self._replica = replica
        self.backed_up = BackedUp()
        self.is_enabled = False
        """Whether all nodes have Level.EARLY_REMOVAL. Until then, this node removes no key."""
        self.due = Due(0, 0, 0, b"")
        self.retried_ms = 0
        """The wall time after which a put may still be retried."""
        shortest_s = min(times.purge_s, times.grace_s)
        self._ignore_ms = int(max(2 * TOLERANCE_S, min(IGNORE_AFTER_S, shortest_s)) * 1000)
        # Rule one-event: `update` can make a duplicate five time-outs after its first attempt, and
        # the marker that hides it must last until it has expired too.
        self._ignore_ms += max(0, int(5 * times.timeout_max_s * 1000) - MARKED_MS)
        self._drop_ms = self._ignore_ms + int(min(DROP_AFTER_S, shortest_s) * 1000)
        self._grace_ms = int(times.grace_s * 1000)
        self._message_ms = int(times.max_message_lifetime_s * 1000)
        self._remember_ms = int(times.remember_s * 1000)
        self._fill_ms = min(FILL_MS, self._grace_ms // 100)
        self._max_bytes = min(BATCH_BYTES, settings.limits.frame_bytes // 4)
        self._now_ms = self._wall_ms = 0
        self._is_paused = True
        self._filling: dict[bool, ReapBatch] = {}  # by whether the batch is for clocks
        self._ready: deque[ReapBatch] = deque()
        self._waiting: list[ReapBatch] = []  # for their second confirmation
        self._claims: Counter[tuple[int, bool]] = Counter()
        self._request: Confirm | None = None
        self._confirming = ReapBatch(b"", 0)
        self._is_confirmed: list[bool] = []
        self._awaited: set[bytes] = set()
        self._reaping: set[bytes] = set()
        self._key_count = 0
        self.on_ring(ring)

    def on_ring(self, ring: Ring) -> None:
        self._ring = ring
        self._members = [member.node for member in ring.members]
        self._abandon()
        self._reaping.clear()

    @property
    def is_busy(self) -> bool:
        return bool(self._reaping)

    def on_time(self, wall_ms: int, passed_ms: int, unreachable: frozenset[bytes]) -> None:
        """Work out what is due, from the cluster's time and a time that has certainly passed."""
        self._wall_ms, self.retried_ms = wall_ms, passed_ms - self._remember_ms
        self._replica.expired_ms = passed_ms - self._ignore_ms if self.is_enabled else 0
        grace_ms = passed_ms - self._grace_ms
        # A key stays while its last put may be retried. The wait between the confirmations counts.
        quiet_ms = max(grace_ms, min(passed_ms, self.retried_ms + self._message_ms))
        backups = self.backed_up.bounds(grace_ms)
        self.due = Due(passed_ms - self._drop_ms, quiet_ms, grace_ms, backups)
        self._is_paused = not self.is_enabled or not unreachable.isdisjoint(self._members)
        if not self.is_enabled:
            self._abandon()

    # ---- the scans' findings

    def takes_dead(self, partition: int) -> bool:
        """Return whether a scan that begins this partition now should report its dead keys."""
        return self._leads(partition) and not self._claims[partition, False]

    def takes_clocks(self, partition: int) -> bool:
        return self._leads(partition) and not self._claims[partition, True]

    def add_dead(self, partition: int, keys: Sequence[bytes]) -> None:
        """Queue keys that were found dead just now."""
        most = min(BATCH_KEYS[-1], BATCH_KEYS[0] * (1 + len(self._ready) // 8))
        left = list(keys) if self._leads(partition) else []
        while left:
            batch = self._batch_for(partition, False)
            room = self._max_bytes - batch.size
            some = left[: max(1, most - len(batch.keys))]
            block = read_block(self._replica.maps, [partition] * len(some), some, room)
            del left[: block.consumed]
            batch.keys += block.keys
            batch.partitions += block.partitions
            batch.digests += self._replica.forest.hasher.digests(block.states)
            batch.size += block.size
            if len(batch.keys) >= most or batch.size >= self._max_bytes:
                self._ready.append(self._filling.pop(False))

    def add_clock(self, partition: int, key: bytes) -> None:
        """Queue a key if its clock has entries to prune or to date."""
        state = self._replica.maps[partition].get(key)
        pruning = pruning_of(decode(state), self.due) if state and self._leads(partition) else None
        if state is None or pruning is None:
            return
        batch = self._batch_for(partition, True)
        batch.keys.append(key)
        batch.partitions.append(partition)
        is_busy = pruning.is_busy
        batch.digests.append(
            digest_of_writers(state, pruning.writers) if is_busy else digest(state)
        )
        batch.prunings.append(pruning)
        batch.size += len(key) + len(state)
        if len(batch.keys) >= CLOCKS_PER_BATCH or batch.size >= self._max_bytes:
            self._ready.append(self._filling.pop(True))

    def _leads(self, partition: int) -> bool:
        has_room = not self._is_paused and self._key_count < MAX_WAITING_KEYS
        return has_room and self._ring.owners(partition)[0] == self._replica.node

    def _batch_for(self, partition: int, is_for_clocks: bool) -> ReapBatch:
        if is_for_clocks not in self._filling:
            self._filling[is_for_clocks] = ReapBatch(self.due.backups, self._now_ms + self._fill_ms)
        batch, claim = self._filling[is_for_clocks], (partition, is_for_clocks)
        if claim not in batch.claims:
            batch.claims.add(claim)
            self._claims[claim] += 1
        return batch

    # ---- the confirmations

    def on_tick(self, now_ms: int) -> list[Effect]:
        self._now_ms = now_ms
        if not self._claims:
            self._key_count = 0
            return []
        for kind, batch in list(self._filling.items()):
            if (batch.due_ms or 0) <= now_ms:
                self._ready.append(self._filling.pop(kind))
        waiting, self._waiting = self._waiting, []
        for batch in waiting:
            if batch.due_ms is None:
                batch.due_ms = now_ms + self._pause_ms(batch)
            if batch.due_ms > now_ms:
                self._waiting.append(batch)
            else:  # it goes first, or a long queue would keep any key from leaving
                self._ready.insert(sum(one.is_confirmed for one in self._ready), batch)
        self._key_count = sum(len(batch.keys) for batch in (*self._ready, *self._waiting))
        return self._confirm_next()

    def on_confirmed(self, node: bytes, request: Confirm, reply: Confirmed) -> list[Effect]:
        if request is not self._request:
            return []
        if len(reply.same) != len(self._is_confirmed):
            self.on_refused(request)
            return []
        self.backed_up.merge(reply.backups)
        self._awaited.discard(node)
        self._is_confirmed = list(map(and_, self._is_confirmed, reply.same))
        if self._awaited:
            return []
        self._request, batch = None, self._confirming
        batch.keep(self._is_confirmed)
        if batch.keys and not batch.is_confirmed:
            batch.is_confirmed, batch.due_ms = True, None
            self._waiting.append(batch)
            return self._continue()
        self._release(batch)
        return self._reap(batch) or self._continue()

    def on_refused(self, request: Confirm) -> None:
        """Postpone garbage collection of the keys in `request`, because the request failed."""
        if request is self._request:
            self._request = None
            self._release(self._confirming)

    def on_reaped(self, node: bytes) -> list[Effect]:
        """Record that the request to `node` to remove tombstones has ended, successfully or not."""
        self._reaping.discard(node)
        return self._continue()

    def on_wake(self) -> list[Effect]:
        return self._confirm_next()

    def _continue(self) -> list[Effect]:
        # Not at once: a lone node answers itself, and would work off the whole queue in one call.
        return [Wake(0)] if self._ready and not self._reaping else []

    def _pause_ms(self, batch: ReapBatch) -> int:
        # A busy key's entry may have become idle just now, and is needed to recognise a retry.
        is_busy = any(one.is_busy for one in batch.prunings)
        return max(self._message_ms, is_busy * min(self._remember_ms, self._grace_ms))

    def _abandon(self) -> None:
        self._request = None
        for batches in self._filling, self._ready, self._waiting, self._claims:
            batches.clear()

    def _release(self, batch: ReapBatch) -> None:
        self._claims -= Counter(batch.claims)

    def _confirm_next(self) -> list[Effect]:
        is_free = self._request is None and not self._reaping
        if self._is_paused or not (self.is_enabled and is_free and self._ready):
            return []
        batch = self._confirming = self._ready.popleft()
        self._is_confirmed = [True] * len(batch.keys)
        self._request = Confirm(batch.keys, batch.partitions, batch.digests, batch.writers)
        self._awaited = set(self._members)
        return [Send(node, self._request) for node in self._members]

    def _reap(self, batch: ReapBatch) -> list[Effect]:
        assert not batch.keys or (batch.is_confirmed and not self._awaited), "all confirmed twice"
        self._spare_backed_up(batch)
        owners = {partition: self._ring.owners(partition) for partition in set(batch.partitions)}
        self._reaping = {owner for some in owners.values() for owner in some}
        dates = [one.only_dates * (self._wall_ms // 1000 + 1) for one in batch.prunings]
        # An owner skips the keys of other partitions, and those whose digest has changed.
        message = Reap(batch.keys, batch.partitions, batch.digests, batch.writers, dates)
        return [Send(owner, message) for owner in sorted(self._reaping)]

    def _spare_backed_up(self, batch: ReapBatch) -> None:
        """Take out the keys that may be in a backup of which this node has learnt meanwhile."""
        due = self.due._replace(backups=self.backed_up.bounds(self.due.grace_ms))
        if due.backups == batch.backups:
            return
        maps = self._replica.maps
        states = [maps[p].get(key) for p, key in zip(batch.partitions, batch.keys, strict=True)]
        if batch.prunings:
            rows = zip(states, batch.prunings, strict=True)
            batch.keep([x is not None and pruning_of(decode(x), due) == was for x, was in rows])
        else:
            batch.keep([x is not None and _is_still_due(x, due) for x in states])


def _is_still_due(state: bytes, due: Due) -> bool:
    if state.startswith(SIMPLE_HEAD) and not due.may_be_backed_up(state[SIMPLE_WRITER]):
        return True  # most keys, which need no decoding
    return fate_of(state, due) is Fate.DEAD
