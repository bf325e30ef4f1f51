"""Finds expired values and old tombstones of exact keys, so that they can be removed.

At each tick a node checks a few of its exact keys. An expired value is replaced with a tombstone. A
tombstone is removed once the writes before it can no longer be retried.

The partition's first owner does this work. The other owners wait longer before they do the same, in
case the first one lacks the key or has failed.
"""

from __future__ import annotations

from collections.abc import Iterator
from zlib import crc32

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.ballots import content_in
from dynamo_ray.core.exact.content import (
    ENTRY,
    HEAD,
    ID_RETENTION_MS,
    TIME,
    is_over,
    is_punctual,
    lifetime_of,
)
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.exact.registers import KeyRef
from dynamo_ray.core.membership.ring import Ring

KEYS_PER_TICK = 50
PARTITIONS_PER_TICK = 64
MAX_PER_TICK = 20
RETRY_TICKS = 16  # the average number of ticks between two attempts of any owner but the first


class ExactSweeper:
    def __init__(self, me: bytes, acceptor: Acceptor) -> None:
        self._me = me
        self._acceptor = acceptor
        self._keys = self._walk()
        self.ring: Ring | None = None

    def on_tick(self, now_ms: int, wall_ms: int) -> tuple[list[KeyRef], list[KeyRef]]:
        """Return the keys whose values have expired, and those whose tombstones may be removed."""
        expired, tombstones = list[KeyRef](), list[KeyRef]()
        for _ in range(KEYS_PER_TICK):
            place = next(self._keys)
            if place is None or self.ring is None or len(expired) + len(tombstones) >= MAX_PER_TICK:
                break
            encoded = self._acceptor.registers.maps[place[0]].get(place[1])
            content = content_in(encoded) if encoded else b""
            ttl_ms, _ = lifetime_of(content)
            if not content or (content[0] and not ttl_ms):
                continue  # nearly all keys
            owners = self.ring.owners(place[0])
            if self._me not in owners:
                continue
            later_ms = owners.index(self._me) * ID_RETENTION_MS
            age_ms = self._acceptor.age_ms(*place, content, now_ms)
            if is_over(ttl_ms, is_punctual(content), age_ms - later_ms):
                expired.append(place)
            elif not content[0] and last_write_ms(content) < wall_ms - ID_RETENTION_MS - later_ms:
                if not later_ms or self._may_try(place[1], now_ms):
                    tombstones.append(place)
        return expired, tombstones

    def _may_try(self, key: bytes, now_ms: int) -> bool:
        # With skewed system clocks, all owners may want to remove a tombstone at once. If they all
        # tried at every tick, their ballots would block each other and clients' writes.
        return crc32(self._me + key + now_ms.to_bytes(8, "big")) % RETRY_TICKS == 0

    def _walk(self) -> Iterator[KeyRef | None]:
        maps = self._acceptor.registers.maps
        while True:
            for start in range(0, len(maps), PARTITIONS_PER_TICK):
                some = range(start, min(start + PARTITIONS_PER_TICK, len(maps)))
                for partition in [one for one in some if len(maps[one]) > 1]:
                    ring, stored = self.ring, maps[partition]
                    if ring is not None and self._me in ring.owners(partition):
                        for key in [key for key in stored if key != META_KEY]:
                            yield partition, key
                yield None


def last_write_ms(content: bytes) -> int:
    """Return the timestamp in ms of the last write to an exact key, given its encoded content."""
    *_, forgotten, count = HEAD.unpack_from(content)
    done = content[HEAD.size + (count - 1) * ENTRY.size :] if count else forgotten
    return int(TIME.unpack_from(done)[0])
