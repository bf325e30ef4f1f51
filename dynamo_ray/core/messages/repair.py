"""Messages between storage nodes for background work."""

from collections.abc import Sequence
from typing import ClassVar

from dynamo_ray.core.messages.messages import Fetch, Merge
from dynamo_ray.core.values import value


@value
class Confirm:
    """A request that a node confirm that these keys are safe to garbage-collect.

    An owner confirms a key if its fsynced state matches the key's entry in `digests`. Any other
    node confirms a key if it does not hold it.

    If a key's entry in `writers` is not None, it holds concatenated writer ids, and the digest may
    cover only their part of the state.

    `records` names membership records that must be the latest at the receiver, and saved. `backups`
    is a drained sender's record of the backups. `unlisted` names partitions whose keys are left
    out, because the receiver should hold none.
    """

    KIND: ClassVar[int] = 13
    keys: Sequence[bytes]
    partitions: Sequence[int]
    digests: Sequence[bytes]
    writers: Sequence[bytes | None]
    bookmarks: Sequence[bytes] = ()
    records: Sequence[bytes] = ()
    backups: bytes = b""
    unlisted: Sequence[int] = ()

    @property
    def is_for_removal(self) -> bool:
        """Whether this belongs to a round that removes keys, and not to a drained node."""
        return bool(self.keys or self.unlisted)

    @property
    def needs_bookmarks(self) -> bool:
        """Whether both sides must first save the required bookmarks (rule current-disks)."""
        return self.is_for_removal or bool(self.backups)


@value
class Reap:
    """A request to garbage-collect keys, if their states still have the given digests.

    If a key's entry in `writers` is None, the whole key is removed. Otherwise the entry holds
    concatenated writer ids, and only those writers are removed from the key's clock. If the
    key's entry in `dates_s` is not 0, their entries get that date instead. If there are no
    writer ids, the values of the key's hidden duplicates are replaced by their hashes.
    """

    KIND: ClassVar[int] = 14
    keys: Sequence[bytes]
    partitions: Sequence[int]
    digests: Sequence[bytes]
    writers: Sequence[bytes | None]
    dates_s: Sequence[int] = ()


@value
class Copy:
    KIND: ClassVar[int] = 38
    partition: int
    after: bytes


@value
class CopyWithin(Copy):
    """A request for a page of a partition's keys that start with `prefix`, with their states."""

    prefix: bytes


@value
class Scan:
    KIND: ClassVar[int] = 36
    partition: int
    after: bytes


@value
class CompareLeaves:
    """A request for the leaves of a partition's hash tree, unless its root is `root`.

    `keys` is the sender's number of keys. `root` is b"" while the sender is still hashing.
    `steps` is the number of hashing steps that the receiver may take before it answers.
    """

    KIND: ClassVar[int] = 84
    partition: int
    keys: int
    root: bytes
    steps: int = 1


@value
class LeafDigests:
    """The leaves of a hash tree for `keys` keys, which is the larger count of the two nodes.

    `digests` is b"" if the roots are equal, and None while either node is still hashing.
    """

    KIND: ClassVar[int] = 85
    digests: bytes | None
    keys: int
    complete: bool


@value
class ListFingerprints:
    """A request for the fingerprints in some leaves. `leaves` has a flag for each of the tree's."""

    KIND: ClassVar[int] = 86
    partition: int
    leaves: bytes


@value
class FingerprintList:
    KIND: ClassVar[int] = 87
    fingerprints: bytes


@value
class FetchBlock:
    """A request for the next block of a Selection (replica/fingerprints.py), as a `Copied`."""

    KIND: ClassVar[int] = 88
    partition: int
    leaves: bytes
    known: bytes
    after: bytes
    only_deleted: bool


@value
class MergeBlock(Merge):
    """A merge that belongs to a recovery, and so does not count as a client's request."""

    KIND: ClassVar[int] = 89


@value
class RestoreFetch(Fetch):
    """A fetch that belongs to a restore, and so gives way to clients."""

    KIND: ClassVar[int] = 108


@value
class RestoreMerge(Merge):
    """A durable merge that belongs to a restore, and so gives way to clients."""

    KIND: ClassVar[int] = 109


@value
class Compare:
    """A request that an owner compare `root` with the root of its Merkle tree of the partition."""

    KIND: ClassVar[int] = 15
    partition: int
    root: bytes


@value
class CompareSubtrees:
    KIND: ClassVar[int] = 16
    partition: int
    branches: Sequence[int]


@value
class Enumerate:
    """A request for a page of the keys in these Merkle tree leaves, starting after key `after`."""

    KIND: ClassVar[int] = 17
    partition: int
    buckets: Sequence[int]
    after: bytes


@value
class Offer:
    """A request that starts a transfer: it asks a node to take over a replica of a partition."""

    KIND: ClassVar[int] = 18
    partition: int
    slot: int
    generation: int


@value
class CommitTransfer:
    """A request that the target of a transfer fsync the received partition and keep it.

    The target records this on disk and replies. Only then does the source give up ownership.
    """

    KIND: ClassVar[int] = 19
    partition: int
    slot: int
    generation: int
    token: bytes


@value
class Offered:
    """The target's acceptance of a transfer, with a `token` that identifies this attempt.

    The source needs the token to complete the transfer. The token expires if the target restarts.
    """

    KIND: ClassVar[int] = 28
    token: bytes


@value
class TransferCommitted:
    KIND: ClassVar[int] = 29


@value
class Confirmed:
    """A node's vote on each key. `bookmark` is set only if the request `needs_bookmarks`.

    `held` are those of the request's `unlisted` partitions for which the node must see the keys.
    """

    KIND: ClassVar[int] = 24
    same: Sequence[bool]
    backups: bytes = b""
    bookmark: bytes = b""
    held: Sequence[int] = ()


@value
class Copied:
    """A page of a partition's sorted keys and states. The final page has fewer than `size` keys.

    `complete` is False if the node may lack writes that it acknowledged.
    """

    KIND: ClassVar[int] = 39
    keys: Sequence[bytes]
    states: Sequence[bytes]
    size: int
    complete: bool


@value
class Scanned:
    """A page of a partition's sorted keys. A page with fewer than `size` keys is the last."""

    KIND: ClassVar[int] = 37
    keys: Sequence[bytes]
    size: int
    complete: bool


@value
class Compared:
    """An owner's reply to a request that it compare Merkle tree roots.

    `branches` holds the digests of its root's children, or b"" if the two roots were equal.
    """

    KIND: ClassVar[int] = 25
    branches: bytes
    complete: bool


@value
class SubtreeDigests:
    """The concatenated digests of the Merkle tree leaves (buckets) below the requested branches."""

    KIND: ClassVar[int] = 26
    buckets: bytes


@value
class Enumerated:
    """A page of the keys in some Merkle tree leaves, with the digest and size of each state."""

    KIND: ClassVar[int] = 27
    keys: Sequence[bytes]
    digests: Sequence[bytes]
    sizes: Sequence[int]
    last: bool
