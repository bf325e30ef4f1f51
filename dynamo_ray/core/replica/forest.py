"""The Merkle trees of one node, one per partition, which are updated lazily.

A write does no hashing, and only flags its key's bucket as stale. Stale buckets are rehashed when a
comparison needs the tree, so a bucket that is written a hundred times between two comparisons is
hashed once. Rehashing runs in short steps, so that it does not delay requests.
"""

# There is no index from buckets to keys. To find the keys of stale buckets, rehashing scans the
# whole partition, which costs less than a thirtieth of hashing all its keys. A key that changes
# meanwhile makes its bucket stale again. A partition that is empty or was never compared has no
# tree.

from collections.abc import Collection, Iterator, Sequence
from hashlib import blake2b
from zlib import crc32

from dynamo_ray.core.replica.merkle import BUCKETS, WIDTH, MerkleTree, bucket_of, entry
from dynamo_ray.core.versions.version import HASH_BYTES, digest

# A unit of cost takes a few microseconds. Hashing may use a tenth of the event loop's time.
COST_PER_TICK = 10_000
COST_PER_STEP = 3000  # so that hashing never blocks the event loop for over 5 ms
COST_PER_KEY = 5  # for hashing a small state
BYTES_PER_COST = 512  # for hashing a large one
KEYS_PER_SLICE = 1000
COST_PER_SLICE = 300  # for checking KEYS_PER_SLICE keys, overhead included
MIN_COST_PER_SLICE = 75
MAX_DIRTY_KEYS = 4096
READY_TICKS = 50


DirtyKeys = tuple[Sequence[int], Sequence[bytes]]  # partitions and keys that a message changed


class Hasher:
    """The pure-Python hashing routines for Merkle trees. The C extension has faster ones."""

    slice_keys = KEYS_PER_SLICE

    def digests(self, states: list[bytes]) -> list[bytes]:
        return list(map(digest, states))

    def mark_stale(self, stale: dict[int, bytearray], marks: list[DirtyKeys]) -> None:
        for partitions, keys in marks:
            for partition, key in zip(partitions, keys, strict=True):
                if partition in stale:
                    # `bucket_of`, inlined because it runs for every put.
                    stale[partition][crc32(key) % BUCKETS] = 1

    def keys_of(self, states: dict[bytes, bytes]) -> Sequence[bytes]:
        return list(states)

    def find_stale(
        self, keys: Sequence[bytes], start: int, stale: bytearray
    ) -> tuple[Sequence[tuple[int, bytes]], int]:
        """Scan a batch of `keys` from index `start` for keys whose Merkle bucket needs rehashing.

        `stale[bucket]` is nonzero for such buckets. Return (the (bucket, key) pairs found, the
        estimated CPU cost of the scan).
        """
        buckets = [(bucket_of(key), key) for key in keys[start : start + self.slice_keys]]
        return [(bucket, key) for bucket, key in buckets if stale[bucket]], self.scan_cost(
            len(buckets)
        )

    def scan_cost(self, keys: int) -> int:
        """Estimate the CPU cost of scanning the next batch of keys for outdated Merkle hashes.

        `keys` is the number of keys left to scan. One unit of cost is a few microseconds.
        """
        return min(COST_PER_SLICE, MIN_COST_PER_SLICE + COST_PER_SLICE * keys // self.slice_keys)

    def entries(
        self, states: dict[bytes, bytes], keys: list[bytes], start: int
    ) -> tuple[bytes, int, int]:
        """Serialise one key, `keys[start]`, and its state, as input for a Merkle bucket's hash.

        Return (the bytes, the index at which to continue, the estimated CPU cost). The index lets
        the C implementation of this method handle several keys per call.
        """
        key, state = keys[start], states.get(keys[start])
        if state is None:
            return b"", start + 1, 0
        return entry(key, state), start + 1, COST_PER_KEY + len(state) // BYTES_PER_COST


class MerkleForest:
    def __init__(self, maps: list[dict[bytes, bytes]]) -> None:
        self.hasher = Hasher()
        self._maps = maps
        self._trees: dict[int, MerkleTree] = {}
        self._stale: dict[int, bytearray] = {}  # the stale buckets of each tree
        self._dirty: list[DirtyKeys] = []
        self._dirty_count = 0
        self._passes: dict[int, Iterator[int]] = {}
        self._ready: dict[int, int] = {}
        self._effort = COST_PER_TICK
        self._ticks = 0

    def on_changed(self, partitions: Sequence[int], keys: Sequence[bytes]) -> None:
        """Record that `keys` have changed, so that their Merkle buckets are rehashed later.

        `partitions` has each key's partition. The caller must not modify either sequence later.
        """
        if self._trees:
            self._dirty.append((partitions, keys))
            self._dirty_count += len(keys)
            if self._dirty_count >= MAX_DIRTY_KEYS:
                self._flush_dirty()

    def restart(self, partition: int) -> None:
        """Make the partition's next refresh start anew, so that it includes no removed data."""
        self._ready.pop(partition, None)
        if self._passes.pop(partition, None) is not None:
            self._stale[partition][:] = b"\1" * BUCKETS

    @property
    def is_idle(self) -> bool:
        return not self._passes

    def on_tick(self) -> None:
        self._ticks += 1
        self._effort = COST_PER_TICK
        self._flush_dirty()
        partition = next(iter(self._passes), None)
        if partition is not None and self._advance(partition):
            self._ready[partition] = self._ticks

    def is_ready(self, partition: int) -> bool:
        """Do one step of refreshing the partition's Merkle tree. Return True once it is finished.

        The tree then includes all writes made before the refresh began, but may lack later ones.
        """
        if self._ready.pop(partition, -READY_TICKS) + READY_TICKS > self._ticks:
            return True
        if partition not in self._passes:
            self._flush_dirty()
            if not self._maps[partition]:
                self._trees.pop(partition, None)
                self._stale.pop(partition, None)
                return True
            tree = self._trees.setdefault(partition, MerkleTree())
            self._stale[partition] = tree.stale
            if 1 not in tree.stale:
                return True
            self._passes[partition] = self._hash(partition, tree)
        return self._advance(partition)

    def branches(self, partition: int) -> bytes:
        tree = self._trees.get(partition)
        return tree.branches if tree is not None else bytes(WIDTH)

    def buckets(self, partition: int, branch: int) -> bytes:
        tree = self._trees.get(partition)
        return tree.buckets(branch) if tree is not None else bytes(WIDTH)

    def keys_in(self, partition: int, buckets: Collection[int]) -> list[bytes]:
        hasher, wanted = self.hasher, bytearray(BUCKETS)
        for bucket in buckets:
            wanted[bucket] = 1
        keys = hasher.keys_of(self._maps[partition])
        starts = range(0, len(keys), hasher.slice_keys)
        return [key for at in starts for _, key in hasher.find_stale(keys, at, wanted)[0]]

    def _flush_dirty(self) -> None:
        if self._dirty:
            self.hasher.mark_stale(self._stale, self._dirty)
            self._dirty.clear()
            self._dirty_count = 0

    def _advance(self, partition: int) -> bool:
        until = max(0, self._effort - COST_PER_STEP)
        while self._effort > until:
            effort = next(self._passes[partition], None)
            if effort is None:
                del self._passes[partition]
                return True
            self._effort -= effort
        return False

    def _hash(self, partition: int, tree: MerkleTree) -> Iterator[int]:
        of, taken = self._maps[partition], tree.take_stale()
        found: dict[int, list[bytes]] = {}
        hasher = self.hasher
        keys = hasher.keys_of(of)
        for at in range(0, len(keys), hasher.slice_keys):
            stale, effort = hasher.find_stale(keys, at, taken)
            for bucket, key in stale:
                found.setdefault(bucket, []).append(key)
            yield effort
        digests: dict[int, bytes] = {}
        for bucket, there in found.items():
            there.sort()
            hashed, at = None, 0
            while at < len(there):
                entries, at, effort = hasher.entries(of, there, at)
                if entries:
                    hashed = hashed or blake2b(digest_size=HASH_BYTES)
                    hashed.update(entries)
                    yield effort
            if hashed is not None:
                digests[bucket] = hashed.digest()
        tree.on_hashed(taken, digests)
