"""Garbage collection of tombstones, expired keys and unused clock entries.

Each node scans a few keys per tick. The first owner of a partition looks for keys that were deleted
or expired more than `times.grace_s` ago, and removes each of them as follows:

    1. It asks all storage nodes to confirm that the owners have fsynced the same state of the key,
       and that no other node holds the key (`Confirm`).
    2. It waits until all earlier messages have expired, so that no older copy is still in flight.
    3. It repeats the confirmation, and then tells the owners to remove the key (`Reap`).

Every node must confirm, so nothing is removed while any node is unreachable. The same steps remove
a writer's entry from a key's clock once none of that writer's versions is left. See the rule
joint-removal in docs/internals/invariants.md.
"""

# The scan also replaces values that expired more than `times.purge_s` ago by their hashes. If only
# some owners remove a tombstone, anti-entropy restores it and it is removed again later. A clock
# entry may be removed even if its writer is still running, because a node that finds no entry of
# its own in a key's clock switches to a new writer id (rule new-dots).

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import compress

from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect, Send
from dynamo_ray.core.messages.repair import Confirm, Confirmed, Reap
from dynamo_ray.core.repair.forget import purge
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.garbage import (
    dead_since_ms,
    idle_writers,
    is_collectable,
    is_plain_value,
)
from dynamo_ray.core.versions.version import decode, digest, hide_expired

KEYS_PER_SLICE = 50
KEYS_PER_BATCH = 200
KEYS_PER_TICK = range(10, 501)  # minimum and maximum
SCANS_PER_PERIOD = 10  # full scans per purge time or grace period, whichever is shorter
COST_PER_TICK = 1024 * 1024  # bytes decoded and hashed per tick, which takes a few milliseconds
COST_PER_KEY = 2000  # fixed cost of decoding a state, in the same unit
MAX_BATCHES = 64


@dataclass(slots=True)
class ReapBatch:
    partition: int
    keys: list[bytes]
    digests: list[bytes]
    due_ms: int | None = 0  # when to send the next Confirm; if None, the next tick sets it
    is_confirmed: bool = False


class Reaper:
    def __init__(self, replica: Replica, ring: Ring, settings: Settings) -> None:
        times = settings.times
        self._replica = replica
        self._purge_ms = int(times.purge_s * 1000)
        self._grace_ms = int(times.grace_s * 1000)
        self._message_ms = int(times.max_message_lifetime_s * 1000)
        self._ticks_per_scan = min(times.purge_s, times.grace_s) / SCANS_PER_PERIOD / times.tick_s
        self._keys_per_tick = self._due = KEYS_PER_TICK[0]
        self._slices = self._walk()
        self._rest_of_slice: tuple[int, list[bytes]] | None = None
        self._batch = ReapBatch(0, [], [])
        self._candidate_keys: set[bytes] = set()
        self._candidates: list[ReapBatch] = []
        self._request: Confirm | None = None
        self._confirming = ReapBatch(0, [], [])
        self._is_confirmed: list[bool] = []
        self._awaited: set[bytes] = set()
        self._reaping: set[bytes] = set()
        self.on_ring(ring)

    def on_ring(self, ring: Ring) -> None:
        self._ring = ring
        self._members = [member.node for member in ring.members]
        self._candidates.clear()
        self._candidate_keys.clear()
        self._request = None
        self._reaping.clear()

    @property
    def is_busy(self) -> bool:
        return bool(self._reaping)

    def on_tick(self, now_ms: int, wall_ms: int, unreachable: frozenset[bytes]) -> list[Effect]:
        effects = self._scan(wall_ms)
        if not self._candidates and self._request is None and not self._candidate_keys:
            return effects
        for batch in self._candidates:
            if batch.due_ms is None:
                batch.due_ms = now_ms + self._message_ms
        if not unreachable.isdisjoint(self._members):
            self._candidates.clear()
            self._candidate_keys.clear()
            self._request = None
        elif self._request is None and not self._reaping:
            effects += self._confirm_next(now_ms)
        return effects

    def on_confirmed(self, node: bytes, request: Confirm, reply: Confirmed) -> list[Effect]:
        if request is not self._request:
            return []
        if len(reply.same) != len(self._is_confirmed):
            self.on_refused(request)
            return []
        self._awaited.discard(node)
        self._is_confirmed = [a and b for a, b in zip(self._is_confirmed, reply.same, strict=True)]
        if self._awaited:
            return []
        self._request = None
        agreed = self._agreed()
        self._forget(self._confirming)
        if self._confirming.is_confirmed:
            return self._reap(agreed)
        if agreed.keys:
            self._candidates.append(agreed)
            self._candidate_keys.update(agreed.keys)
        return []

    def on_refused(self, request: Confirm) -> None:
        """Postpone garbage collection of the keys in `request`, because the request failed."""
        if request is self._request:
            self._request = None
            self._forget(self._confirming)

    def on_reaped(self, node: bytes) -> None:
        """Record that the request to `node` to remove tombstones has ended, successfully or not."""
        self._reaping.discard(node)

    def _walk(self) -> Iterator[tuple[int, list[bytes]]]:
        while True:
            count = sum(map(len, self._replica.maps))
            due = int(count / self._ticks_per_scan)
            self._keys_per_tick = min(max(KEYS_PER_TICK[0], due), KEYS_PER_TICK[-1])
            maps = self._replica.maps
            for partition in compress(range(len(maps)), maps):
                keys = list(maps[partition])
                for at in range(0, len(keys), KEYS_PER_SLICE):
                    yield partition, keys[at : at + KEYS_PER_SLICE]
            yield 0, []

    def _scan(self, wall_ms: int) -> list[Effect]:
        effects: list[Effect] = []
        effort = 0
        # A slice may overshoot this tick's quota of keys. The excess is deducted from later ticks.
        self._due = min(self._due, 0) + self._keys_per_tick
        while self._due > 0 and effort < COST_PER_TICK:
            partition, keys = self._rest_of_slice or next(self._slices)
            if partition != self._batch.partition or not keys:
                self._close_batch(partition)
            if not keys:
                break
            done, effort = self._scan_keys(partition, keys, wall_ms, effort, effects)
            self._due -= done
            self._rest_of_slice = (partition, keys[done:]) if done < len(keys) else None
        return effects

    def _scan_keys(
        self, partition: int, keys: list[bytes], wall_ms: int, effort: int, effects: list[Effect]
    ) -> tuple[int, int]:
        of = self._replica.maps[partition]
        leads = self._ring.owners(partition)[0] == self._replica.node
        purged: dict[bytes, bytes] = {}
        done = 0
        for key in keys:
            done += 1
            state = of.get(key)
            if state is None or is_plain_value(state):
                continue
            effort += COST_PER_KEY + len(state)
            purged_state = hide_expired(state, wall_ms - self._purge_ms)
            if purged_state != state:
                purged[key] = purged_state
            elif leads and key not in self._candidate_keys:
                if is_collectable(decode(state), wall_ms - self._grace_ms):
                    self._batch.keys.append(key)
                    self._batch.digests.append(digest(state))
            if effort >= COST_PER_TICK:
                break
        if purged:
            effects += purge(self._replica, partition, purged)
        if len(self._batch.keys) >= KEYS_PER_BATCH:
            self._close_batch(partition)
        return done, effort

    def _close_batch(self, following: int) -> None:
        if self._batch.keys and len(self._candidates) < MAX_BATCHES:
            self._candidates.append(self._batch)
            self._candidate_keys.update(self._batch.keys)
        self._batch = ReapBatch(following, [], [])

    def _forget(self, batch: ReapBatch) -> None:
        self._candidate_keys.difference_update(batch.keys)

    def _confirm_next(self, now_ms: int) -> list[Effect]:
        assert self._request is None and not self._reaping
        due = [i for i, one in enumerate(self._candidates) if (one.due_ms or 0) <= now_ms]
        if not due:
            return []
        batch = self._candidates.pop(due[0])
        partitions = [batch.partition] * len(batch.keys)
        self._confirming, self._is_confirmed = batch, [True] * len(batch.keys)
        self._request = Confirm(batch.keys, partitions, batch.digests)
        self._awaited = set(self._members)
        return [Send(node, self._request) for node in self._members]

    def _agreed(self) -> ReapBatch:
        rows = zip(self._confirming.keys, self._confirming.digests, self._is_confirmed, strict=True)
        kept = [(key, confirmed) for key, confirmed, is_same in rows if is_same]
        keys, digests = [key for key, _ in kept], [confirmed for _, confirmed in kept]
        return ReapBatch(self._confirming.partition, keys, digests, None, True)

    def _reap(self, batch: ReapBatch) -> list[Effect]:
        assert self._confirming.is_confirmed and not self._awaited, "all have confirmed twice"
        of = self._replica.maps[batch.partition]
        unchanged = ReapBatch(batch.partition, [], [])
        writers: list[bytes | None] = []
        for key, confirmed in zip(batch.keys, batch.digests, strict=True):
            # Only the confirmed state may determine what is removed, never a newer one.
            if key in of and digest(of[key]) == confirmed:
                held = decode(of[key])
                unchanged.keys.append(key)
                unchanged.digests.append(confirmed)
                writers.append(None if dead_since_ms(held) else b"".join(idle_writers(held)))
        if not unchanged.keys:
            return []
        owners = self._ring.owners(batch.partition)
        self._reaping = set(owners)
        partitions = [batch.partition] * len(unchanged.keys)
        message = Reap(unchanged.keys, partitions, unchanged.digests, writers)
        return [Send(owner, message) for owner in owners]
