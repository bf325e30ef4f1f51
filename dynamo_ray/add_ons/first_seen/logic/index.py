"""A deduplication set's index, which maps each key's digest to the call that added it.

A dict would take four times the memory, and would block the coordinator for seconds whenever it
grows. This table uses linear hashing (Litwin, 1980), so it grows by one bucket at a time. A bucket
is a byte string of records, searched with `rfind`. Each record is a 16-byte digest, followed by a
u32 index into a separate array of call ids.
"""

from collections.abc import Sequence

from dynamo_ray.add_ons.first_seen.logic.messages import CALLER_BYTES, DIGEST_BYTES
from dynamo_ray.add_ons.first_seen.logic.segments import Entry, split_digests

NUMBER_BYTES = 4
RECORD_BYTES = DIGEST_BYTES + NUMBER_BYTES
RECORDS_PER_BUCKET = 32  # on average
HASH_BYTES = 4  # the first bytes of a digest, little-endian, choose its bucket


class KeyIndex:
    def __init__(self) -> None:
        self.count = 0
        """The number of records. A key that a retried task added again has several."""
        self._buckets = [bytearray()]
        self._callers = bytearray()

    @property
    def size(self) -> int:
        """The approximate memory use of the index, in bytes."""
        return self.count * RECORD_BYTES + len(self._callers)

    def holders(self, digests: Sequence[bytes]) -> list[bytes | None]:
        """Return for each key's digest the id of the call that added it, or None."""
        holders: list[bytes | None] = []
        for digest, bucket in zip(digests, self._buckets_of(digests), strict=True):
            at = bucket.rfind(digest)
            if at < 0:
                holders.append(None)
            else:
                number = int.from_bytes(bucket[at + DIGEST_BYTES : at + RECORD_BYTES], "big")
                start = number * CALLER_BYTES
                holders.append(bytes(self._callers[start : start + CALLER_BYTES]))
        return holders

    def add(self, entry: Entry) -> None:
        number = (len(self._callers) // CALLER_BYTES).to_bytes(NUMBER_BYTES, "big")
        self._callers += entry.caller
        digests = split_digests(entry.digests)
        self.count += len(digests)
        while self.count > RECORDS_PER_BUCKET * len(self._buckets):
            self._split_next()
        for digest, bucket in zip(digests, self._buckets_of(digests), strict=True):
            bucket += digest + number

    def _buckets_of(self, digests: Sequence[bytes]) -> list[bytearray]:
        buckets, count = self._buckets, len(self._buckets)
        mask = (1 << count.bit_length()) - 1
        places = [int.from_bytes(digest[:HASH_BYTES], "little") & mask for digest in digests]
        return [buckets[place if place < count else place & (mask >> 1)] for place in places]

    def _split_next(self) -> None:
        count = len(self._buckets)
        level = count.bit_length() - 1
        source, byte, bit = count - (1 << level), level // 8, 1 << level % 8
        records, halves = self._buckets[source], (bytearray(), bytearray())
        for at in range(0, len(records), RECORD_BYTES):
            halves[bool(records[at + byte] & bit)].extend(records[at : at + RECORD_BYTES])
        self._buckets[source] = halves[0]
        self._buckets.append(halves[1])
