"""The fingerprints of a node's keys, from which anti-entropy builds its hash trees (Dynamo §4.7).

A fingerprint has 64 bits: 16 from the key's hash, and 48 from a hash of the key and its state. The
leading bits select the key's leaf. A leaf's digest is the XOR of its fingerprints, and the root is
the XOR of all. A tree of any width thus follows from the fingerprints, without a look at any state.

A write only discards its key's fingerprint, so a comparison hashes just the keys that have changed
since the last one. native/table/fingerprints.c computes the same results.

All releases must compute these alike:

    position     the low 16 bits of CRC-32(key)
    input        the state's canonical bytes without payloads, then the key. A version's length is
                 replaced by the CRC-32 of its payload, and a value with an expiry counts as its
                 hash (kind 2). For an exact key: the accepted ballot, then the key
    fingerprint  u64, at least 2: the position, then the first 6 bytes of BLAKE2b-128(input)
    leaf         position × W // 65,536, where a tree for K keys has W = min(4,096, 1 + K // 16)
"""

import struct
from collections.abc import Iterator, Mapping, Sequence
from hashlib import blake2b
from heapq import nsmallest
from itertools import filterfalse, pairwise
from typing import NamedTuple
from zlib import crc32

from dynamo_ray.core.versions.expiry import DELETED_MS
from dynamo_ray.core.versions.garbage import is_live
from dynamo_ray.core.versions.self_contained import is_droppable
from dynamo_ray.core.versions.version import (
    EXPIRY,
    HASH_BYTES,
    KIND_IN_VERSION,
    LENGTH_IN_VERSION,
    NEVER,
    VERSION,
    Kind,
    is_canonical,
    value_hash,
    version_offsets,
)

FINGERPRINT = struct.Struct(">Q")
KEY_BITS = 16  # the leading bits of a fingerprint
STATE_BITS = 48
KEYS_PER_LEAF = 16
MAX_WIDTH = 4096
# One call of `refresh` stops at either limit.
STEP_KEYS = 1000
STEP_BYTES = 2 * 1024 * 1024
IDLE_MS = 30_000  # a partition's fingerprints are dropped after this time without use


class Selection(NamedTuple):
    """The keys of a partition that another node needs, in the order of `position_of`."""

    leaves: bytes  # a flag for each leaf of the tree
    known: bytes  # the other node's fingerprints in the flagged leaves
    after: bytes  # the last key of the previous block
    only_deleted: bool  # the other node is full


def fingerprint(key: bytes, state: bytes) -> int:
    """Return the fingerprint of a key's state. Purging an expired value does not change it."""
    parts = [state]
    if is_canonical(state):
        offsets = version_offsets(state)
        parts = [state[: offsets[0]]]
        for start, end in pairwise(offsets):
            fields = bytearray(state[start : start + LENGTH_IN_VERSION])
            payload = state[start + VERSION.size : end]
            if fields[KIND_IN_VERSION] == Kind.VALUE and fields[EXPIRY] != NEVER:
                fields[KIND_IN_VERSION] = Kind.PURGED
                payload = value_hash(payload)
            parts += bytes(fields), crc32(payload).to_bytes(4, "big")
    hashed = blake2b(b"".join(parts) + key, digest_size=HASH_BYTES).digest()
    key_hash, _ = position_of(key)
    # The C code uses 0 and 1 for places without a fingerprint.
    return max(2, key_hash << STATE_BITS | int.from_bytes(hashed[:6], "big"))


def position_of(key: bytes) -> tuple[int, bytes]:
    """Return a key's place in the order of blocks, which no change of the partition affects."""
    return crc32(key) & 0xFFFF, key


def width_for(keys: int) -> int:
    """Return the number of leaves of a tree for so many keys."""
    return min(MAX_WIDTH, 1 + keys // KEYS_PER_LEAF)


def differing_leaves(ours: bytes, theirs: bytes) -> list[int]:
    pairs = zip(memoryview(ours).cast("Q"), memoryview(theirs).cast("Q"), strict=True)
    return [leaf for leaf, (our, their) in enumerate(pairs) if our != their]


class Fingerprints:
    """The fingerprints of a node without the C extension, which keeps them only while in use.

    `_cached` holds them by partition and key. Each is that of the key's current state, because
    `on_changed` discards it with any write or removal. `_used_ms` has the same partitions.
    """

    def __init__(self, maps: Sequence[Mapping[bytes, bytes]]) -> None:
        self._maps = maps
        self._cached: dict[int, dict[bytes, int]] = {}
        self._used_ms: dict[int, int] = {}
        self._now_ms = 0

    def on_changed(self, partitions: Sequence[int], keys: Sequence[bytes]) -> None:
        if cached := self._cached:
            for partition, key in zip(partitions, keys, strict=True):
                if partition in cached:
                    cached[partition].pop(key, None)

    def on_tick(self, now_ms: int) -> None:
        self._now_ms = now_ms
        for partition in [p for p, at_ms in self._used_ms.items() if now_ms - at_ms > IDLE_MS]:
            del self._cached[partition], self._used_ms[partition]

    def changed(self, partition: int) -> int:
        """Return the number of keys that have no fingerprint."""
        return len(self._maps[partition]) - len(self._cached.get(partition, ()))

    def refresh(self, partition: int) -> bool:
        """Hash keys for a few milliseconds. Return True once all have a fingerprint.

        The methods below hash all remaining keys at once.
        """
        size = 0
        for count, state_bytes in enumerate(self._hash(partition), 1):
            size += state_bytes
            if count >= STEP_KEYS or size >= STEP_BYTES:
                break
        return self.changed(partition) <= 0

    def digests(self, partition: int, width: int) -> bytes:
        """Return the digests of the leaves of a tree of this width. A width of 1 gives the root."""
        digests = [0] * width
        for _, bits in self._all(partition):
            digests[(bits >> STATE_BITS) * width >> KEY_BITS] ^= bits
        return struct.pack(f">{width}Q", *digests)

    def listed(self, partition: int, leaves: bytes) -> bytes:
        """Return the fingerprints in the flagged leaves."""
        return b"".join(FINGERPRINT.pack(bits) for _, bits in self._within(partition, leaves))

    def select(self, partition: int, wanted: Selection, most: int, expired_ms: int) -> list[bytes]:
        """Return the first `most` keys of a selection."""
        states = self._maps[partition]
        start = position_of(wanted.after)
        known = {bits for (bits,) in FINGERPRINT.iter_unpack(wanted.known)}
        rows = self._within(partition, wanted.leaves)
        unknown = ((bits >> STATE_BITS, key) for key, bits in rows if bits not in known)

        def is_needed(position: tuple[int, bytes]) -> bool:
            _, key = position
            # Owners drop expired keys at different moments, which is no difference to repair.
            if position <= start or is_droppable(states[key], expired_ms):
                return False
            return not (wanted.only_deleted and is_live(states[key], DELETED_MS))

        return [key for _, key in nsmallest(most, filter(is_needed, unknown))]

    def _within(self, partition: int, leaves: bytes) -> Iterator[tuple[bytes, int]]:
        width = len(leaves)
        return (
            (key, bits)
            for key, bits in self._all(partition)
            if leaves[(bits >> STATE_BITS) * width >> KEY_BITS]
        )

    def _all(self, partition: int) -> Iterator[tuple[bytes, int]]:
        """Return each key of the partition with its fingerprint."""
        sum(self._hash(partition))  # runs the generator to its end
        states = self._maps[partition]
        return zip(states, map(self._cached[partition].__getitem__, states), strict=True)

    def _hash(self, partition: int) -> Iterator[int]:
        """Compute the missing fingerprints one by one, and yield the size of each state."""
        states = self._maps[partition]
        cached = self._cached.setdefault(partition, {})
        self._used_ms[partition] = self._now_ms
        for key in filterfalse(cached.__contains__, states):
            state = states[key]
            cached[key] = fingerprint(key, state)
            yield len(state)
