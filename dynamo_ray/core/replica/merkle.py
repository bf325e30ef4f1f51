"""The Merkle tree of a partition, by which `verify` and full nodes find differences.

The root has 32 branches, each branch has 32 buckets, and keys are assigned to buckets by hash. A
bucket's digest covers its keys and the digests of their states. A branch's digest covers its
buckets' digests, and the root covers the branches' digests. Empty buckets and branches have an
all-zero digest. A tree takes 17 KB, regardless of the number of keys.

Invariant: two trees have the same root if and only if they cover the same keys and states.

All digests are BLAKE2b-128, and all releases must compute them alike. A key's bucket is CRC-32(key)
mod 1,024. The inputs of the digests are:

    state     the canonical bytes, with every value replaced by its hash (kind 2)
    bucket    for each of its keys, sorted: u32 length · key · digest of the state
    branch    the digests of its 32 buckets, one after the other
    root      the digests of the 32 branches
"""

from collections.abc import Collection, Mapping
from hashlib import blake2b
from zlib import crc32

from dynamo_ray.core.versions.version import HASH_BYTES, digest

BRANCHES = BUCKETS_PER_BRANCH = 32
BUCKETS = BRANCHES * BUCKETS_PER_BRANCH
EMPTY_DIGEST = bytes(HASH_BYTES)
# The size of one branch's bucket digests, and of all branch digests.
WIDTH = BUCKETS_PER_BRANCH * HASH_BYTES
_EMPTY = bytes(WIDTH)


class MerkleTree:
    __slots__ = ("_branches", "_buckets", "stale")

    def __init__(self) -> None:
        self.stale = bytearray(b"\1") * BUCKETS
        self._buckets = bytearray(BUCKETS * HASH_BYTES)
        self._branches = bytearray(WIDTH)

    def take_stale(self) -> bytearray:
        taken = bytearray(self.stale)
        self.stale[:] = bytes(BUCKETS)
        return taken

    def on_hashed(self, rehashed: bytearray, digests: Mapping[int, bytes]) -> None:
        """Store the new `digests` of Merkle buckets, and update the digests of their branches.

        `rehashed[bucket]` is nonzero for each bucket to update. `digests` omits empty buckets.
        """
        changed: Collection[int] = digests
        if 0 in rehashed:
            changed = _marked(rehashed)
        else:  # a new tree, most of whose buckets may be empty
            self._buckets, self._branches = bytearray(BUCKETS * HASH_BYTES), bytearray(WIDTH)
        for bucket in changed:
            at = bucket * HASH_BYTES
            self._buckets[at : at + HASH_BYTES] = digests.get(bucket, EMPTY_DIGEST)
        for branch in {bucket // BUCKETS_PER_BRANCH for bucket in changed}:
            at = branch * HASH_BYTES
            self._branches[at : at + HASH_BYTES] = root_of(self.buckets(branch))

    def buckets(self, branch: int) -> bytes:
        return bytes(self._buckets[branch * WIDTH : (branch + 1) * WIDTH])

    @property
    def branches(self) -> bytes:
        return bytes(self._branches)


def bucket_of(key: bytes) -> int:
    """Return the Merkle bucket of a key."""
    # This hash differs from the one that picks partitions, so that keys spread over all buckets.
    return crc32(key) % BUCKETS


def entry(key: bytes, state: bytes) -> bytes:
    return len(key).to_bytes(4, "big") + key + digest(state)


def differing(ours: bytes, theirs: bytes) -> list[int]:
    rows = range(len(ours) // HASH_BYTES)
    return [i for i in rows if _at(ours, i) != _at(theirs, i)]


def _at(row: bytes, i: int) -> bytes:
    return row[i * HASH_BYTES : (i + 1) * HASH_BYTES]


def _marked(taken: bytearray) -> list[int]:
    buckets, bucket = [], taken.find(1)
    while bucket >= 0:
        buckets.append(bucket)
        bucket = taken.find(1, bucket + 1)
    return buckets


def root_of(row: bytes) -> bytes:
    return EMPTY_DIGEST if row == _EMPTY else blake2b(row, digest_size=HASH_BYTES).digest()
