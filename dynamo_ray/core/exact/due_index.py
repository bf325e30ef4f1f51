"""A hierarchical timer wheel that schedules linearizable keys for garbage collection.

Each key has at most one entry, which bounds the size. Distant times are rounded more coarsely, so a
key may be returned early, and the caller then adds it again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from dynamo_ray.core.exact.registers import KeyRef

BUCKET_MS = 256
NEAR_MS = 512 * BUCKET_MS  # buckets that are closer than this have the minimum width


class DueIndex:
    def __init__(self) -> None:
        # These dicts hold only bytes and ints, so the garbage collector never traverses them.
        self._bucket_of: dict[int, dict[bytes, int]] = defaultdict(dict)  # by partition and key
        self._buckets: dict[int, dict[bytes, int]] = defaultdict(dict)  # each key's partition
        self._first = 0  # no bucket is earlier

    def __len__(self) -> int:
        return sum(map(len, self._bucket_of.values()))

    def add(self, partition: int, key: bytes, due_ms: int, now_ms: int) -> None:
        """Schedule a key's garbage collection check for `due_ms`, replacing its previous time."""
        bucket = -(-due_ms // BUCKET_MS)
        if due_ms - now_ms >= NEAR_MS:
            coarse = ((due_ms - now_ms) // NEAR_MS).bit_length()
            bucket = bucket >> coarse << coarse
        if key in self._bucket_of[partition]:
            self.discard_all([(partition, key)])
        self._bucket_of[partition][key] = bucket
        self._buckets[bucket][key] = partition
        if bucket < self._first:
            self._first = bucket

    def discard_all(self, places: Iterable[KeyRef]) -> None:
        partitions, buckets = self._bucket_of, self._buckets
        for partition, key in places if partitions else ():
            bucket_of = partitions.get(partition)
            if bucket_of is None or (bucket := bucket_of.pop(key, None)) is None:
                continue
            keys = buckets[bucket]
            del keys[key]
            if not keys:
                del buckets[bucket]
            if not bucket_of:
                del partitions[partition]

    def pop_due(self, now_ms: int, most: int) -> list[KeyRef]:
        """Remove and return up to `most` keys whose time bucket is due, earliest bucket first."""
        due: list[KeyRef] = []
        while self._buckets and self._first * BUCKET_MS <= now_ms and len(due) < most:
            keys = self._buckets.get(self._first)
            if keys is None:
                self._first = min(self._buckets)
                continue
            for _ in range(min(len(keys), most - len(due))):
                key, partition = keys.popitem()
                due.append((partition, key))
                bucket_of = self._bucket_of[partition]
                del bucket_of[key]
                if not bucket_of:
                    del self._bucket_of[partition]
            if not keys:
                del self._buckets[self._first]
        return due
