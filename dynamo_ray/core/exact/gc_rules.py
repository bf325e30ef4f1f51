"""Decides which linearizable keys the garbage collector (gc.py) may expire or remove, and when.

native/exact/ implements the same rules in C. This module is their specification.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum

from dynamo_ray.core.exact.acceptor import Acceptor, Removable
from dynamo_ray.core.exact.ballots import content_in, split_register
from dynamo_ray.core.exact.bulk_rules import observed_age_ms, promise_unlogged
from dynamo_ray.core.exact.content import (
    LIFETIME,
    decode_content,
    expired,
    has_no_margin,
    has_value,
    history_of,
    last_write_ms,
    lifetime_end_ms,
)
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.exact.registers import KeyRef
from dynamo_ray.core.messages.paxos import Forget

SHORT_CONTENT_BYTES = 384  # holds a value of 256 bytes and the ids of two writes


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


# A key's partition, the key, the kind of garbage that it is or will be, the ms until it is due, and
# the ms until it is due on a busy node.
Finding = tuple[int, bytes, Garbage, int, int]
# A key in a round: its place, acceptor ids, the ballot to send, this node's accepted ballot, and a
# content. That is the one to accept, or in the steps before, this node's own.
Item = tuple[KeyRef, bytes, bytes, bytes, bytes]


class GarbageRules:
    def examine(
        self, acceptor: Acceptor, places: Iterable[KeyRef], now_ms: int, old_before_ms: int
    ) -> list[Finding]:
        """Return the keys to garbage-collect, each with its delay. Stop unneeded TTL timers.

        A tombstone is due if written before the wall time `old_before_ms`. To save work, a busy
        node also postpones collecting small expired values until they are that old.
        """
        maps, timers, found = acceptor.registers.maps, acceptor.ttl_started_at, list[Finding]()
        for partition, key in places:
            if key != META_KEY and (register := maps[partition].get(key)):
                content = content_in(register)
                if not content:
                    found.append((partition, key, Garbage.PROMISE, 0, 0))
                elif not content[0]:
                    wait_ms = last_write_ms(content) + 1 - old_before_ms
                    found.append((partition, key, Garbage.TOMBSTONE, wait_ms, wait_ms))
                elif ttl_ms := LIFETIME.unpack_from(content)[0]:
                    age_ms = acceptor.age_ms(partition, key, content, now_ms)
                    wait_ms = lifetime_end_ms(ttl_ms, has_no_margin(content)) - age_ms
                    busy_ms = wait_ms
                    if len(content) <= SHORT_CONTENT_BYTES:
                        busy_ms = max(wait_ms, last_write_ms(content) + 1 - old_before_ms)
                    found.append((partition, key, Garbage.EXPIRED, wait_ms, busy_ms))
                    continue
            if timers:
                acceptor.stop_timing(partition, key)
        return found

    def expire(
        self, acceptor: Acceptor, places: Sequence[KeyRef], conditional: bytes, now_ms: int
    ) -> list[Item]:
        """Return Paxos proposals that replace expired values with tombstones.

        A value counts as expired only if its whole TTL has passed on this node's own timer. The
        proposals skip the prepare phase (bulk_rules.py); `conditional` is their ballots' suffix.
        """
        items: list[Item] = []
        for place in places:
            if not acceptor.votes_for(place[0]):
                continue
            register, ids = acceptor.register(*place), acceptor.meta(place[0]).acceptor_ids
            held, ballot = decode_content(register.content), ids + conditional
            is_expired = held.is_expired(observed_age_ms(acceptor, place, held, now_ms) or 0)
            if is_expired and promise_unlogged(acceptor, place, register, ballot):
                items.append((place, ids, ballot, register.accepted, expired(held).to_bytes()))
        return items

    def removable(self, acceptor: Acceptor, message: Forget) -> list[Removable]:
        """Return the keys in a removal request that have no value and were not written since."""
        found: list[Removable] = []
        rows = zip(message.partitions, message.keys, message.ballots, strict=True)
        for partition, key, ballot in rows:
            encoded = acceptor.registers.maps[partition].get(key)
            if encoded is None or key == META_KEY or not acceptor.votes_for(partition):
                continue
            promised, accepted, content = split_register(encoded)
            if accepted == ballot and not has_value(content):
                found.append((partition, key, promised, *history_of(content)))
        return found
