"""Decides which linearizable keys the garbage collector (gc.py) may expire or remove, and when.

native/exact/ implements the same rules in C. This module is their specification.
"""

from collections import defaultdict
from collections.abc import Sequence
from enum import IntEnum
from itertools import compress
from typing import NamedTuple

from dynamo_ray.core.exact.acceptor import Acceptor, Removed
from dynamo_ray.core.exact.ballots import content_in, split_register
from dynamo_ray.core.exact.bulk_rules import observed_age_ms, promise_unlogged
from dynamo_ray.core.exact.content import (
    MAX_AHEAD_MS,
    TIME,
    decode_content,
    expired,
    has_no_margin,
    has_value,
    history_of,
    last_write_ms,
    lifetime_end_ms,
    lifetime_of,
)
from dynamo_ray.core.exact.due_index import BUCKET_MS
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.exact.registers import KeyRef, Keys, Row
from dynamo_ray.core.messages.effects import PersistVotes
from dynamo_ray.core.messages.paxos import Forget

SHORT_CONTENT_BYTES = 384  # holds a value of 256 bytes and the ids of two writes
MAX_WAIT_MS = 1 << 60  # keeps due times within the 64 bits of the timers in C


class Garbage(IntEnum):
    EXPIRED = 1
    TOMBSTONE = 2
    PROMISE = 3
    """A register that holds only a promise, because no accept followed the prepare."""
    DISPUTED = 4
    """A register on which the owners in a compaction differ."""

    def owners_needed(self, copies: int) -> int:
        if self is Garbage.PROMISE:
            return 1
        return copies if self is Garbage.TOMBSTONE else copies // 2 + 1


class Timing(NamedTuple):
    """The current time, node load and delays that determine when keys are garbage-collected."""

    now_ms: int
    old_before_ms: int  # a tombstone is due if its key's last write was before this wall time
    turn_ms: int  # how long an owner leaves a key to the owner before it
    is_busy: bool
    period_ms: int  # due times are rounded up, so that a partition has one in each such period
    ranks: dict[int, int]  # by owned partition, this node's index among the reachable owners


QueueId = tuple[int, Garbage]  # the partition, and the kind of its keys in the queue
Queues = defaultdict[QueueId, dict[bytes, None]]


class Tombstones(NamedTuple):
    """A batch of Paxos proposals that delete expired values. Each list has one item per key."""

    keys: list[bytes]
    partitions: list[int]
    ballots: list[bytes]
    contents: list[bytes]
    bases: list[bytes]
    written_ms: list[int]

    def where(self, flags: Sequence[bool]) -> Tombstones:
        """Return a copy of this batch with only the tombstones whose entry in `flags` is true."""
        return Tombstones._make([*compress(column, flags)] for column in self)


class GarbageRules:
    def schedule(self, acceptor: Acceptor, keys: Keys, timing: Timing) -> None:
        """Set, move or cancel the garbage collection time of keys that have changed."""
        for place in zip(keys.values(), keys, strict=True):
            if found := _examine(acceptor, place, timing):
                _, wait_ms, later_ms = found
                # An owner's turn counts from now at the earliest. Otherwise all owners would begin
                # at once after a restart, or if their system clocks are skewed.
                due_ms = timing.now_ms + max(wait_ms, 0) + later_ms
                due_ms += (place[0] * BUCKET_MS - due_ms) % timing.period_ms
                acceptor.timers.schedule(place, due_ms, timing.now_ms)
            else:
                acceptor.timers.unschedule(place)

    def enqueue(self, acceptor: Acceptor, keys: Keys, timing: Timing, queues: Queues) -> None:
        """Queue the `keys` that are due for garbage collection, and reschedule those due later."""
        now_ms = timing.now_ms
        for place in zip(keys.values(), keys, strict=True):
            if found := _examine(acceptor, place, timing):
                kind, wait_ms, later_ms = found
                if wait_ms + later_ms > 0:
                    acceptor.timers.schedule(place, now_ms + wait_ms + later_ms, now_ms)
                else:
                    queues[place[0], kind][place[1]] = None

    def expire(self, acceptor: Acceptor, keys: Keys, conditional: bytes, now_ms: int) -> Tombstones:
        """Return Paxos proposals that replace expired values with tombstones.

        A value counts as expired only if its whole TTL has passed on this node's own timer.
        `conditional` is the end of each ballot (counter and node id). The proposals skip the
        prepare phase, so a replica accepts them only if it has no newer value (bulk_rules.py).
        """
        proposals = Tombstones([], [], [], [], [], [])
        for place in zip(keys.values(), keys, strict=True):
            if not acceptor.votes_for(place[0]):
                continue
            register, ids = acceptor.register(*place), acceptor.meta(place[0]).acceptor_ids
            held, ballot = decode_content(register.content), ids + conditional
            is_expired = held.is_expired(observed_age_ms(acceptor, place, held, now_ms) or 0)
            if is_expired and promise_unlogged(acceptor, place, register, ballot):
                proposals.keys.append(place[1])
                proposals.partitions.append(place[0])
                proposals.ballots.append(ballot)
                proposals.contents.append(expired(held).to_bytes())
                proposals.bases.append(register.accepted)
                proposals.written_ms.append(last_write_ms(register.content))
        return proposals

    def forget(self, acceptor: Acceptor, message: Forget) -> list[PersistVotes]:
        """Remove the given tombstones, unless they were overwritten. Return the records to log."""
        deletions, removed = list[Row](), list[Removed]()
        rows = zip(message.partitions, message.keys, message.ballots, strict=True)
        for partition, key, ballot in rows:
            encoded = acceptor.registers.maps[partition].get(key)
            if encoded is None or key == META_KEY or not acceptor.votes_for(partition):
                continue
            promised, accepted, content = split_register(encoded)
            if accepted == ballot and not has_value(content):
                deletions.append((partition, key, None))
                removed.append((partition, promised, *history_of(content)))
        return acceptor.forget(acceptor.registers.updates_of(deletions), removed)


def is_pushed_ahead(acceptor: Acceptor, partition: int, content: bytes, after_ms: int) -> bool:
    """Return whether a key's ids are after `after_ms` only because its partition's watermark is.

    Such ids say nothing about its age. Removing it does no more harm than a wrong clock has done.
    """
    watermark_ms: int = TIME.unpack_from(acceptor.meta(partition).watermark.id)[0]
    written_ms = last_write_ms(content)
    return after_ms < min(watermark_ms, written_ms) and written_ms <= watermark_ms + MAX_AHEAD_MS


def _examine(acceptor: Acceptor, place: KeyRef, timing: Timing) -> tuple[Garbage, int, int] | None:
    """Return (kind of garbage, ms until removal is due, grace period in ms) for a key, or None.

    The ms until removal are negative if it is overdue. The grace period is a further wait, which
    lets another owner remove the key first. Also updates the key's TTL timer.
    """
    partition, key = place
    register = None if key == META_KEY else acceptor.registers.maps[partition].get(key)
    content = content_in(register) if register else b""
    age_ms = acceptor.age_ms(partition, key, content, timing.now_ms)
    (ttl_ms, _), rank, turn_ms = lifetime_of(content), timing.ranks.get(partition), timing.turn_ms
    if not register or rank is None or (has_value(content) and not ttl_ms):
        return None
    if not content:  # due a while after its last change, when the round has been given up
        return Garbage.PROMISE, -turn_ms, turn_ms
    old_ms = min(last_write_ms(content) + 1 - timing.old_before_ms, MAX_WAIT_MS)
    if not ttl_ms:
        if is_pushed_ahead(acceptor, partition, content, timing.old_before_ms + 2 * turn_ms):
            wait_ms = (rank + 1) * turn_ms  # counted from its last change, as for a promise
            return Garbage.TOMBSTONE, -wait_ms, wait_ms
        return Garbage.TOMBSTONE, old_ms, rank * turn_ms
    wait_ms = min(lifetime_end_ms(ttl_ms, has_no_margin(content)) - age_ms, MAX_WAIT_MS)
    # A busy node keeps a small value until its tombstone would be due too. The other owners cannot
    # know whether the first is busy. The upper limit is for writes whose timestamps are ahead.
    may_postpone = (rank or timing.is_busy) and len(content) <= SHORT_CONTENT_BYTES
    if may_postpone and wait_ms < old_ms <= wait_ms + turn_ms:
        wait_ms = old_ms
    return Garbage.EXPIRED, wait_ms, rank * turn_ms
