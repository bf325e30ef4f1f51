"""Messages between storage nodes for background work."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from dynamo_ray.core.values import value


@value
class Confirm:
    """A request to check that keys are safe to garbage-collect.

    An owner confirms a key if its fsynced state has the given digest. Any other node confirms it if
    it does not hold the key.
    """

    KIND: ClassVar[int] = 13
    keys: Sequence[bytes]
    partitions: Sequence[int]
    digests: Sequence[bytes]


@value
class Reap:
    """A request to garbage-collect keys, if their states still have the given digests.

    An entry of `writers` is None to remove the whole key. Otherwise it holds the concatenated
    writer ids to remove from the key's clock (rule joint-removal).
    """

    KIND: ClassVar[int] = 14
    keys: Sequence[bytes]
    partitions: Sequence[int]
    digests: Sequence[bytes]
    writers: Sequence[bytes | None]


@value
class Copy:
    KIND: ClassVar[int] = 38
    partition: int
    after: bytes


@value
class CopyWithin(Copy):
    """A request for the next page of a partition's keys that have `prefix`, with their states.

    It is never sent over the network.
    """

    prefix: bytes


@value
class Scan:
    KIND: ClassVar[int] = 36
    partition: int
    after: bytes


@value
class Compare:
    """A request to compare a partition's Merkle root, and to return the branches if it differs."""

    KIND: ClassVar[int] = 15
    partition: int
    root: bytes


@value
class Descend:
    KIND: ClassVar[int] = 16
    partition: int
    branches: Sequence[int]


@value
class Enumerate:
    """A request for the next page of keys in these Merkle tree buckets, after the key `after`."""

    KIND: ClassVar[int] = 17
    partition: int
    buckets: Sequence[int]
    after: bytes


@value
class Offer:
    """A giver's offer to move a slot to the receiver."""

    KIND: ClassVar[int] = 18
    partition: int
    slot: int
    generation: int


@value
class Seal:
    """A request that a move's receiver fsync the slot's data and durably promise to keep it."""

    KIND: ClassVar[int] = 19
    partition: int
    slot: int
    generation: int
    token: bytes


@value
class Offered:
    """The receiver's acceptance of a move. The giver needs `token` to complete the move.

    The token becomes invalid if the receiver restarts.
    """

    KIND: ClassVar[int] = 28
    token: bytes


@value
class Sealed:
    KIND: ClassVar[int] = 29


@value
class Confirmed:
    KIND: ClassVar[int] = 24
    same: Sequence[bool]


@value
class Copied:
    """A page of a partition's sorted keys and states. A page with fewer than `size` is the last.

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
    """The concatenated digests of a Merkle tree's branches, or b"" if the roots were equal."""

    KIND: ClassVar[int] = 25
    branches: bytes
    complete: bool


@value
class Descended:
    """The concatenated digests of the Merkle tree buckets below the requested branches."""

    KIND: ClassVar[int] = 26
    buckets: bytes


@value
class Enumerated:
    """A page of keys in order, with the digest of each state and its size in bytes."""

    KIND: ClassVar[int] = 27
    keys: Sequence[bytes]
    digests: Sequence[bytes]
    sizes: Sequence[int]
    last: bool
