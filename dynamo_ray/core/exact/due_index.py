"""A hierarchical timer wheel that schedules linearizable keys for garbage collection.

Each key has at most one entry, which bounds the size. Distant times are rounded more coarsely, so a
key may be returned early, and the caller then adds it again.
"""

from collections import defaultdict
from collections.abc import Iterator

from dynamo_ray.core.exact.registers import KeyRef, Keys

BUCKET_MS = 256
NEAR_MS = 512 * BUCKET_MS  # buckets that are closer than this have the minimum width


class DueIndex:
    def __init__(self) -> None:
        # These dicts hold only bytes and ints, which Python's garbage collector does not track.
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
        self.discard(partition, key)
        self._bucket_of[partition][key] = bucket
        self._buckets[bucket][key] = partition
        if bucket < self._first:
            self._first = bucket

    def discard(self, partition: int, key: bytes) -> None:
        bucket_of = self._bucket_of.get(partition)
        if bucket_of is None or (bucket := bucket_of.pop(key, None)) is None:
            return
        del self._buckets[bucket][key]
        if not self._buckets[bucket]:
            del self._buckets[bucket]
        if not bucket_of:
            del self._bucket_of[partition]

    def items(self) -> Iterator[tuple[KeyRef, int]]:
        """Yield each scheduled (partition, key) with its rounded due time in ms."""
        for bucket, keys in self._buckets.items():
            for key, partition in keys.items():
                yield (partition, key), bucket * BUCKET_MS

    def first_due_ms(self) -> int | None:
        if self._buckets and self._first not in self._buckets:
            self._first = min(self._buckets)
        return self._first * BUCKET_MS if self._buckets else None

    def pop_due(self, now_ms: int, most: int) -> Keys:
        """Remove and return up to `most` keys whose time bucket is due, earliest bucket first."""
        due: Keys = {}
        while self._buckets and self._first * BUCKET_MS <= now_ms and len(due) < most:
            keys = self._buckets.get(self._first)
            if keys is None:
                self._first = min(self._buckets)
                continue
            for _ in range(min(len(keys), most - len(due))):
                key, partition = keys.popitem()
                due[key] = partition
                bucket_of = self._bucket_of[partition]
                del bucket_of[key]
                if not bucket_of:
                    del self._bucket_of[partition]
            if not keys:
                del self._buckets[self._first]
        return due
