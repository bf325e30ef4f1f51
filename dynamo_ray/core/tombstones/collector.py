"""Removes tombstones, once no older copy of their keys can come back.

A key is *dead* if all its values are deleted or expired. What is left of it, the tombstone, keeps
an older copy from reviving it in a merge. So age alone never removes a tombstone.

The partition's first owner leads the removal. Its scan (scanner.py) reports a dead key once
the key is *due* (`fate_of` in versions/garbage.py). That is `times.grace_s` (by default ten days)
after it died, or as soon as both of these hold:

    Retries   Its last write can no longer be retried when the removal ends (`times.remember_s`
              after that write, by default 100 s).
    Backups   No backup of the last `times.grace_s` may hold a value of it (backed_up.py).
              A node that is unsure assumes such a backup.

Ages are measured by a time that has certainly passed on most machines, never by one node's clock
(membership/cluster_time.py). While no such time is known, no key becomes due.

A due key goes in four steps. local_steps.py answers the requests.

    1. First round: every storage node, owner or not, must confirm the key after an fsync
       (`Confirm`). An owner does so if it has the leader's state of the key, keeps no hint for it,
       and does not doubt the partition. Any other node does so if it has no copy, so a stand-in
       must first deliver its hint. Such a node is asked whether it holds anything of the partition,
       and gets the keys only if it does.
    2. The leader waits for a message lifetime (by default 24 s). Any older copy that was in flight
       has then arrived or expired.
    3. Second round: all confirm the same state again, which shows that no such copy is left.
    4. The leader checks the backups again, because the replies tell it what the others know of
       them. It then sends `Reap`, and each owner removes the key if it would still confirm it.

A key that any node does not confirm stays, and a later scan starts it again at step 1. So do all
keys under way when the ring changes or the leader restarts. If only some owners remove a tombstone,
anti-entropy restores it, and it is removed again later. A leader that cannot write its log gets no
ticks (node/background.py), so its keys wait too.

A node that is down stops the rounds for all keys, however old. The others wait until it is back,
removed or replaced. A node that has left is not asked, so it must not deliver its hints
(handoff/contact.py). Nor do they wait for a drained node that has published that it is empty
(emptying.py).

The same four steps prune a writer's entry from a live key's vector clock, once none of that
writer's versions is left. An expired key needs no tombstone and no rounds if all that it replaced
has expired too (versions/self_contained.py): each node drops it alone (scanner.py).

The four steps also erase the value of a hidden duplicate (versions/duplicate_puts.py), which only a
different copy of the key could show again. Anti-entropy does not spread that erasure to an owner
that has missed the `Reap`, so any owner that still has the value leads.

See the rules joint-removal, backup-grace and bounded-clocks in docs/internals/invariants.md, and
the model specs/tombstones.pml.
"""

# A clock entry may be removed even if its writer is still running, because a node that finds no
# entry of its own in a key's clock switches to a new writer id (rule new-dots).

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, auto
from itertools import compress
from operator import not_
from typing import Any, NamedTuple

from dynamo_ray.core.membership.cluster_time import TOLERANCE_S
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect, Send, Wake
from dynamo_ray.core.messages.repair import Confirm, Confirmed, Reap
from dynamo_ray.core.pace import NEXT_TICK, NO_TICK
from dynamo_ray.core.replica.blocks import read_block
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.core.tombstones.backed_up import BackedUp
from dynamo_ray.core.versions.garbage import Due, Fate, Pruning, fate_of, last_change_ms, pruning_of
from dynamo_ray.core.versions.pruning import digest_of_writers
from dynamo_ray.core.versions.self_contained import MARKED_MS
from dynamo_ray.core.versions.version import SIMPLE_HEAD, SIMPLE_WRITER, decode, digest

# After a key's expiry, nodes stop copying it, and a little later they drop it. The first wait
# covers differences between the members' times. The second keeps a node from getting the key back.
IGNORE_AFTER_S = 10.0
DROP_AFTER_S = 5.0
BATCH_KEYS = range(1000, 10_001)  # batches grow if they queue up, and with the cluster
KEYS_PER_NODE = 200  # every node answers every batch, so more leaders must each send fewer
BATCH_BYTES = 1024 * 1024  # of keys, and of the states that each owner must hash
CLOCKS_PER_BATCH = 200
MAX_WAITING_KEYS = 2_000_000
FILL_MS = 1000  # each request costs every node an fsync, so a small batch waits for more keys


class Waits(NamedTuple):
    """The durations that the removal of garbage waits for."""

    ignore_ms: int  # from a key's expiry until nodes stop copying it
    drop_ms: int  # from a key's expiry until nodes free its value
    grace_ms: int  # from the death of a key that a backup may hold until it is due
    retry_ms: int  # from a write until it can no longer be retried
    message_ms: int  # the message lifetime
    fill_ms: int  # from a batch's first key until it takes no more

    @classmethod
    def of(cls, times: Times) -> Waits:
        shortest_s = min(times.purge_s, times.grace_s)
        ignore_ms = int(max(2 * TOLERANCE_S, min(IGNORE_AFTER_S, shortest_s)) * 1000)
        # Rule one-event: `update` can make a duplicate five time-outs after its first attempt, and
        # the marker that hides it must last until it has expired too.
        ignore_ms += max(0, int(5 * times.timeout_max_s * 1000) - MARKED_MS)
        grace_ms = int(times.grace_s * 1000)
        return cls(
            ignore_ms=ignore_ms,
            drop_ms=ignore_ms + int(min(DROP_AFTER_S, shortest_s) * 1000),
            grace_ms=grace_ms,
            retry_ms=int(times.remember_s * 1000),
            message_ms=int(times.max_message_lifetime_s * 1000),
            fill_ms=min(FILL_MS, grace_ms // 100),
        )

    def between_rounds_ms(self, batch: ReapBatch) -> int:
        # A busy key's entry may have become idle just now, and is needed to recognise a retry.
        if any(pruning.is_busy for pruning in batch.prunings):
            return max(self.message_ms, min(self.retry_ms, self.grace_ms))
        return self.message_ms


class BatchKind(IntEnum):
    DEAD_KEYS = auto()
    CLOCKS = auto()  # of live keys
    HIDDEN_VALUES = auto()


@dataclass(slots=True)
class ReapBatch:
    """Keys that are confirmed together. The lists are columns, with one row per key."""

    kind: BatchKind
    backups: bytes  # `Due.backups` when the first key was chosen
    due_ms: int | None  # when its next round may begin; if None, the next tick sets it
    keys: list[bytes] = field(default_factory=list)
    partitions: list[int] = field(default_factory=list)
    digests: list[bytes] = field(default_factory=list)  # of the states that the scan found
    prunings: list[Pruning] = field(default_factory=list)  # empty for dead keys
    scanned: set[int] = field(default_factory=set)  # the partitions that it was filled from
    size: int = 0  # bytes of keys and states
    is_confirmed: bool = False  # whether it has passed the first round

    @property
    def writers(self) -> Sequence[bytes | None]:
        """For each key, the clock entries to prune, b"" for hidden values, or None for the key."""
        return [b"".join(pruning.writers) for pruning in self.prunings] or [None] * len(self.keys)

    def rows_by_partition(self) -> dict[int, list[int]]:
        rows = defaultdict(list)
        for row, partition in enumerate(self.partitions):
            rows[partition].append(row)
        return rows

    def keep(self, rows: Sequence[bool]) -> None:
        if not all(rows):
            self.keys = list(compress(self.keys, rows))
            self.partitions = list(compress(self.partitions, rows))
            self.digests = list(compress(self.digests, rows))
            self.prunings = list(compress(self.prunings, rows))


class Round:
    """The `Confirm`s of one batch, which were sent to all nodes."""

    def __init__(self, batch: ReapBatch, records: Sequence[bytes]) -> None:
        self.batch = batch
        self.rows = batch.rows_by_partition()
        self.awaited: dict[bytes, Confirm] = {}  # the open request of each node
        self.unconfirmed: set[bytes] = set()  # the keys that some reply has not confirmed
        self._columns = batch.keys, batch.partitions, batch.digests, batch.writers
        self._records = records

    def ask(self, node: bytes, listed: Iterable[int], unlisted: Iterable[int] = ()) -> Effect:
        """Ask `node` about the keys in the partitions `listed`, and whether it holds the others."""
        keys, partitions, digests, writers = _part_of(self._columns, self.rows, listed)
        self.awaited[node] = request = Confirm(
            keys, partitions, digests, writers, records=self._records, unlisted=sorted(unlisted)
        )
        return Send(node, request)


class Reaper:
    """The leader's state machine, for the partitions whose first owner is this node.

    A batch is in one place at a time: a part of `_queue`, or `_round`.

        filling ──► ready ──► first round ──► waiting ──► ready ──► second round ──► Reap

    Each round takes the unconfirmed keys out of the batch, and a failed request ends the whole
    batch. Many batches may wait, but only one has requests open: `_round` and `_reaping` are never
    both set. Nothing about a batch is stored on disk.
    """

    def __init__(self, replica: Replica, ring: Ring, settings: Settings) -> None:
        self._replica = replica
        self._waits = Waits.of(settings.times)
        self._max_bytes = min(BATCH_BYTES, settings.limits.frame_bytes // 4)

        # What may be removed now
        self.backed_up = BackedUp()
        self.due = Due(0, 0, 0, b"")
        """The limits by which the scans tell what is due."""
        self.retried_ms = 0
        """Puts that were made after this wall time may still be retried."""
        self.empty: Mapping[bytes, bytes] = {}
        """The nodes that are known to be empty, each with the id of the record that says so."""
        self._unreachable: frozenset[bytes] = frozenset()
        self._wall_ms = 0
        self._is_paused = True  # some node is unreachable

        # The removals under way
        self._queue = BatchQueue(self._waits)
        self._round: Round | None = None
        self._reaping: set[bytes] = set()  # the owners that have yet to answer a `Reap`
        self.on_ring(ring)

    def on_ring(self, ring: Ring) -> None:
        """Start again, because confirmations hold only for the ring in which they were given."""
        self._ring = ring
        self._members = [member.node for member in ring.members]
        self._round = None
        self._queue.clear()
        self._reaping.clear()

    def on_times(self, times: Times) -> None:
        """Start again with another `grace_s`, by which other keys are due."""
        if (waits := Waits.of(times)) != self._waits:
            self._waits, self._queue, self._round = waits, BatchQueue(waits), None

    @property
    def is_busy(self) -> bool:
        return bool(self._reaping)

    def on_time(self, wall_ms: int, passed_ms: int, unreachable: frozenset[bytes]) -> None:
        """Work out what is due at `passed_ms`, a time that has certainly passed (0 if unknown).

        `wall_ms`, the cluster's time, only dates clock entries.
        """
        waits = self._waits
        self._wall_ms = wall_ms
        self.retried_ms = passed_ms - waits.retry_ms
        self._replica.expired_ms = passed_ms - waits.ignore_ms
        grace_ms = passed_ms - waits.grace_ms
        # A key stays while its last put may be retried. The wait between the rounds counts.
        quiet_ms = max(grace_ms, min(passed_ms, self.retried_ms + waits.message_ms))
        backups = self.backed_up.bounds(grace_ms)
        self.due = Due(passed_ms - waits.drop_ms, quiet_ms, grace_ms, backups)
        self._unreachable = unreachable
        awaited = unreachable.difference(self.empty)
        self._is_paused = not awaited.isdisjoint(self._members)

    # ---- the scans' findings

    def takes_dead(self, partition: int) -> bool:
        """Return whether a scan that begins this partition now should report its dead keys."""
        return self._may_lead(partition) and not self._queue.has(BatchKind.DEAD_KEYS, partition)

    def takes_clocks(self, partition: int) -> bool:
        return self._may_lead(partition) and not self._queue.has(BatchKind.CLOCKS, partition)

    def add_dead(self, partition: int, keys: Sequence[bytes]) -> None:
        """Queue keys that were found dead and due just now."""
        usual = max(BATCH_KEYS[0], KEYS_PER_NODE * len(self._members))
        max_keys = min(BATCH_KEYS[-1], usual * (1 + len(self._queue.ready) // 8))
        left = list(keys) if self._may_lead(partition) else []
        while left:
            batch = self._queue.batch_to_fill(BatchKind.DEAD_KEYS, partition, self.due.backups)
            room = self._max_bytes - batch.size
            fitting = left[: max(1, max_keys - len(batch.keys))]
            block = read_block(self._replica.maps, [partition] * len(fitting), fitting, room)
            del left[: block.consumed]
            batch.keys += block.keys
            batch.partitions += block.partitions
            batch.digests += self._replica.forest.hasher.digests(block.states)
            batch.size += block.size
            if len(batch.keys) >= max_keys or batch.size >= self._max_bytes:
                self._queue.stop_filling(batch)

    def add_clock(self, partition: int, key: bytes) -> None:
        """Queue a key if its clock has entries to prune or to date."""
        state = self._replica.maps[partition].get(key)
        if not state or not self._may_lead(partition):
            return
        pruning = pruning_of(decode(state), self.due)
        if pruning is not None:
            self._add(BatchKind.CLOCKS, partition, key, state, pruning)

    def add_hidden(self, partition: int, keys: Iterable[bytes]) -> None:
        """Queue keys that have hidden values, if their puts can no longer be retried."""
        kind = BatchKind.HIDDEN_VALUES
        if self._is_paused or self._queue.has(kind, partition):
            return
        for key in keys if partition in self._replica.owned else ():
            state = self._replica.maps[partition].get(key)
            if not state or fate_of(state, self.due) is Fate.DEAD:  # it leaves as a whole
                continue
            if last_change_ms(decode(state)) <= self.due.quiet_ms:
                self._add(kind, partition, key, state, Pruning((), False, False))

    def _add(
        self, kind: BatchKind, partition: int, key: bytes, state: bytes, pruning: Pruning
    ) -> None:
        batch = self._queue.batch_to_fill(kind, partition, self.due.backups)
        batch.keys.append(key)
        batch.partitions.append(partition)
        batch.digests.append(
            digest_of_writers(state, pruning.writers) if pruning.is_busy else digest(state)
        )
        batch.prunings.append(pruning)
        batch.size += len(key) + len(state)
        if len(batch.keys) >= CLOCKS_PER_BATCH or batch.size >= self._max_bytes:
            self._queue.stop_filling(batch)

    def _may_lead(self, partition: int) -> bool:
        if self._is_paused or self._queue.key_count >= MAX_WAITING_KEYS:
            return False
        return self.leads(partition)

    def leads(self, partition: int) -> bool:
        return self._ring.owners(partition)[0] == self._replica.node

    # ---- steps 1 to 3: the two rounds

    @property
    def wake_ms(self) -> int:
        return NEXT_TICK if self._round or self._reaping else self._queue.wake_ms

    def on_tick(self, now_ms: int) -> list[Effect]:
        self._queue.on_tick(now_ms)
        return self._begin_round()

    def on_wake(self) -> list[Effect]:
        return self._begin_round()

    def _begin_round(self) -> list[Effect]:
        is_free = self._round is None and not self._reaping
        if self._is_paused or not (is_free and self._queue.ready):
            return []
        batch = self._queue.ready.popleft()
        left_out = self._unreachable.intersection(self.empty)
        asked = [node for node in self._members if node not in left_out]
        records = tuple(sorted(self.empty[node] for node in left_out))
        self._round = current = Round(batch, records)
        every = current.rows.keys()
        owned = self._by_owner(every)
        return [current.ask(node, owned[node], every - owned[node]) for node in asked]

    def _by_owner(self, partitions: Iterable[int]) -> defaultdict[bytes, list[int]]:
        owned = defaultdict(list)
        for partition in partitions:
            for node in self._ring.owners(partition):
                owned[node].append(partition)
        return owned

    def on_confirmed(self, node: bytes, request: Confirm, reply: Confirmed) -> list[Effect]:
        current = self._round
        if current is None or request is not current.awaited.get(node):
            return []
        if len(reply.same) != len(request.keys) or not set(reply.held) <= set(request.unlisted):
            self.on_refused(node, request)
            return []
        self.backed_up.merge(reply.backups)
        del current.awaited[node]
        current.unconfirmed.update(compress(request.keys, map(not_, reply.same)))
        if reply.held:
            return [current.ask(node, reply.held)]
        return [] if current.awaited else self._end_round(current)

    def on_refused(self, node: bytes, request: Confirm) -> None:
        """Leave the batch of `request` to a later scan, because the request failed."""
        if self._round is not None and request is self._round.awaited.get(node):
            self._queue.end(self._round.batch)
            self._round = None

    def _end_round(self, ended: Round) -> list[Effect]:
        assert not ended.awaited, "every node has replied"
        self._round = None
        batch = ended.batch
        batch.keep([key not in ended.unconfirmed for key in batch.keys])
        if batch.keys and not batch.is_confirmed:
            batch.is_confirmed = True
            self._queue.wait_for_second_round(batch)
            return self._wake_for_next_round()
        self._queue.end(batch)
        return self._reap(batch) or self._wake_for_next_round()

    def _wake_for_next_round(self) -> list[Effect]:
        # Not at once: a lone node answers itself, and would work off the whole queue in one call.
        return [Wake(0)] if self._queue.ready and not self._reaping else []

    # ---- step 4: the removal

    def _reap(self, batch: ReapBatch) -> list[Effect]:
        assert not batch.keys or batch.is_confirmed, "all confirmed twice"
        self._leave_out_backed_up(batch)
        rows = batch.rows_by_partition()
        owned = self._by_owner(rows)
        self._reaping = set(owned)
        date_s = self._wall_ms // 1000 + 1
        dates = [date_s if pruning.only_dates else 0 for pruning in batch.prunings]
        # An owner skips the keys whose digest has changed.
        columns = batch.keys, batch.partitions, batch.digests, batch.writers, dates
        return [Send(node, Reap(*_part_of(columns, rows, owned[node]))) for node in sorted(owned)]

    def _leave_out_backed_up(self, batch: ReapBatch) -> None:
        """Take out the keys that may be in a backup of which this node has learnt meanwhile."""
        due = self.due._replace(backups=self.backed_up.bounds(self.due.grace_ms))
        if due.backups == batch.backups or batch.kind is BatchKind.HIDDEN_VALUES:
            return
        rows = zip(batch.partitions, batch.keys, strict=True)
        states = [self._replica.maps[partition].get(key) for partition, key in rows]
        if batch.kind is BatchKind.CLOCKS:
            still_due = [
                state is not None and pruning_of(decode(state), due) == confirmed
                for state, confirmed in zip(states, batch.prunings, strict=True)
            ]
        else:
            still_due = [state is not None and _is_still_due(state, due) for state in states]
        batch.keep(still_due)

    def on_reaped(self, node: bytes) -> list[Effect]:
        """Record that the request to `node` to remove tombstones has ended, successfully or not."""
        self._reaping.discard(node)
        return self._wake_for_next_round()


class BatchQueue:
    """The batches before and between their rounds. Times are monotonic."""

    def __init__(self, waits: Waits) -> None:
        self._waits = waits
        self._now_ms = 0
        self.filling: dict[BatchKind, ReapBatch] = {}  # these still take keys
        self.ready: deque[ReapBatch] = deque()  # for a round; second rounds come first
        self.waiting: list[ReapBatch] = []  # between their two rounds
        self.key_count = 0  # in `ready` and `waiting`, at the last tick
        # The batches per kind and partition that have not ended, including the one in a round.
        self._under_way: Counter[tuple[BatchKind, int]] = Counter()

    def has(self, kind: BatchKind, partition: int) -> bool:
        """Return whether keys of `partition` are under way, which a new scan would queue twice."""
        return (kind, partition) in self._under_way

    def batch_to_fill(self, kind: BatchKind, partition: int, backups: bytes) -> ReapBatch:
        if kind not in self.filling:
            self.filling[kind] = ReapBatch(kind, backups, self._now_ms + self._waits.fill_ms)
        batch = self.filling[kind]
        if partition not in batch.scanned:
            batch.scanned.add(partition)
            self._under_way[kind, partition] += 1
        return batch

    def stop_filling(self, batch: ReapBatch) -> None:
        self.ready.append(self.filling.pop(batch.kind))

    def wait_for_second_round(self, batch: ReapBatch) -> None:
        batch.due_ms = None  # counted from the last tick, the wait would be too short
        self.waiting.append(batch)

    def end(self, batch: ReapBatch) -> None:
        self._under_way -= Counter((batch.kind, partition) for partition in batch.scanned)

    def clear(self) -> None:
        for batches in self.filling, self.ready, self.waiting, self._under_way:
            batches.clear()

    @property
    def wake_ms(self) -> int:
        if not self._under_way:
            return NEXT_TICK if self.key_count else NO_TICK
        batches = *self.filling.values(), *self.waiting
        due_ms = min((batch.due_ms or NEXT_TICK for batch in batches), default=NEXT_TICK)
        return NEXT_TICK if self.ready else due_ms

    def on_tick(self, now_ms: int) -> None:
        """Move the batches whose time has come to `ready`."""
        self._now_ms = now_ms
        if not self._under_way:
            self.key_count = 0
            return
        for batch in list(self.filling.values()):
            if (batch.due_ms or 0) <= now_ms:
                self.stop_filling(batch)
        still_waiting = []
        for batch in self.waiting:
            if batch.due_ms is None:
                batch.due_ms = now_ms + self._waits.between_rounds_ms(batch)
            if batch.due_ms > now_ms:
                still_waiting.append(batch)
            else:  # ahead of all first rounds, or a long queue would keep any key from leaving
                self.ready.insert(sum(queued.is_confirmed for queued in self.ready), batch)
        self.waiting = still_waiting
        self.key_count = sum(len(batch.keys) for batch in (*self.ready, *self.waiting))


def _part_of(
    columns: Iterable[Sequence[Any]], rows: Mapping[int, list[int]], partitions: Iterable[int]
) -> list[list[Any]]:
    """Return the columns with only the rows of `partitions`. An unused column stays empty."""
    chosen = [row for partition in partitions for row in rows[partition]]
    return [list(map(column.__getitem__, chosen)) if column else [] for column in columns]


def _is_still_due(state: bytes, due: Due) -> bool:
    if state.startswith(SIMPLE_HEAD) and not due.may_be_backed_up(state[SIMPLE_WRITER]):
        return True  # most keys, which need no decoding
    return fate_of(state, due) is Fate.DEAD
