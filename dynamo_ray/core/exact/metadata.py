"""The Paxos metadata that a node stores for each of its partitions of linearizable keys.

acceptor_ids  the ids of the partition's acceptors, as far as this node knows them; an acceptor
              takes a new id whenever it loses its Paxos state
voting_as     identifies the replica whose complete Paxos state this node holds, or is b"";
              the node may vote only while this matches its current assignment in the ring
watermark     the highest version, operation id and promised ballot of all garbage-collected
              keys; a key that is created again continues from these
reserved      an upper limit for the ballots that the node promised without logging them
cutoff        the ballot at which a key missing from this node counts as deleted, so that an
              older value on another replica cannot come back (compaction.py)
"""

import struct
from collections.abc import Mapping
from itertools import accumulate, pairwise
from typing import NamedTuple

from dynamo_ray.core.exact.ballots import NO_BALLOT, acceptor_id_of, merged_acceptor_ids
from dynamo_ray.core.exact.content import NO_ID, Content
from dynamo_ray.core.membership.membership import Slot

META_KEY = b""
"""The key under which a partition's metadata is stored. Clients cannot use an empty key."""
SIZES = struct.Struct(">HHHH")
SLOT = struct.Struct(">BIQ")
VOTING = 1
COMMITTED = 2  # a transfer's target has the votes, but may not use them until it owns the slot


class Watermark(NamedTuple):
    """The highest version, operation id and promised ballot among garbage-collected keys.

    New linearizable keys start from these three values, so a key that is deleted and recreated
    never reuses old ones.
    """

    promised: bytes = NO_BALLOT
    id: bytes = NO_ID
    version: int = 0

    def merged(self, other: Watermark) -> Watermark:
        promised, id_ = max(self.promised, other.promised), max(self.id, other.id)
        return Watermark(promised, id_, max(self.version, other.version))

    def to_bytes(self) -> bytes:
        if self == EMPTY_WATERMARK:
            return b""
        return self.id + self.version.to_bytes(8, "big") + self.promised

    @property
    def content(self) -> Content:
        return Content(version=self.version, forgotten=self.id)


EMPTY_WATERMARK = Watermark()


def decode_watermark(data: bytes) -> Watermark:
    if not data:
        return EMPTY_WATERMARK
    return Watermark(data[24:], data[:16], int.from_bytes(data[16:24], "big"))


class PartitionMeta(NamedTuple):
    acceptor_ids: bytes
    voting_as: bytes = b""
    watermark: Watermark = Watermark()
    reserved: bytes = NO_BALLOT
    cutoff: bytes = NO_BALLOT

    def to_bytes(self) -> bytes:
        parts = self.acceptor_ids, self.voting_as, self.watermark.to_bytes(), self.reserved
        return b"".join((SIZES.pack(*map(len, parts)), *parts, self.cutoff))

    def holds(self, slot: int, generation: int, copy: int) -> bool:
        acceptor_id = acceptor_id_of(self.acceptor_ids, copy)
        return self.voting_as == encode_voting_as(slot, generation, acceptor_id)

    def is_displaced(self, slot: int, copy: int) -> bool:
        """Return whether this node has all votes of an earlier acceptor id of `slot`.

        Such votes never count again, but they are complete, so their cutoff still holds.
        """
        has_slot = bool(self.voting_as) and SLOT.unpack_from(self.voting_as)[1] == slot
        return has_slot and self.voter < acceptor_id_of(self.acceptor_ids, copy)

    @property
    def has_votes(self) -> bool:
        """Whether the registers are a slot's votes, which the node has not given up yet."""
        return bool(self.voting_as) and self.voting_as[0] == VOTING

    @property
    def voter(self) -> bytes:
        """The acceptor id in `voting_as`."""
        return self.voting_as[SLOT.size :]

    def kept(self, slot: int, generation: int, index: int) -> PartitionMeta:
        """Return metadata that lets this node vote in Paxos for a replica after a ring change.

        The node must already have the replica's state, as its previous owner or from a transfer.
        If it does not, returns `self` unchanged.

        `slot` is the replica's ring-wide id, and `generation` the version of its assignment.
        `index` (0 to N - 1) says which of the partition's replicas it is.
        """
        # The state is here if the node had it in the previous generation, or got it in a transfer.
        acceptor_id = acceptor_id_of(self.acceptor_ids, index)
        before = encode_voting_as(slot, generation - 1, acceptor_id) if generation else b""
        transferred = encode_voting_as(slot, generation, acceptor_id, COMMITTED)
        if self.voting_as and self.voting_as in (before, transferred):
            return self._replace(voting_as=encode_voting_as(slot, generation, acceptor_id))
        return self

    def given(self, me: bytes, slots: Mapping[int, Slot]) -> PartitionMeta:
        """Return this metadata with the right to vote revoked, if node `me`'s replica has moved.

        Otherwise return `self`. `slots` gives the current owner of each replica.
        """
        if self.voting_as:
            _, slot, generation = SLOT.unpack_from(self.voting_as)
            now = slots.get(slot)
            if now is not None and now.owner != me and now.generation >= generation:
                return self._replace(voting_as=b"")
        return self

    def with_acceptor_ids(self, acceptor_ids: bytes) -> PartitionMeta:
        merged = merged_acceptor_ids(self.acceptor_ids, acceptor_ids)
        return self if merged == self.acceptor_ids else self._replace(acceptor_ids=merged)


def encode_voting_as(slot: int, generation: int, acceptor_id: bytes, how: int = VOTING) -> bytes:
    return SLOT.pack(how, slot, generation) + acceptor_id


def decode_meta(data: bytes) -> PartitionMeta:
    """Decode a partition's metadata from bytes. Raises struct.error if they are truncated."""
    ends = list(accumulate(SIZES.unpack_from(data), initial=SIZES.size))
    ids, voting_as, watermark, reserved = (data[start:end] for start, end in pairwise(ends))
    return PartitionMeta(ids, voting_as, decode_watermark(watermark), reserved, data[ends[-1] :])
