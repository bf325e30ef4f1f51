"""An owner's per-partition metadata for exact keys, stored beside the registers.

    lines     the partition's lines (vote histories), as far as this node knows them
    held      the slot, generation and line for which this node has all votes, or b"" if none
    floor     the greatest promised ballot, operation id and version of all removed keys
    reserved  an upper limit for the ballots that the node promised without logging them
    cutoff    the ballot under which keys without a register count as deleted (compaction.py)

The node may vote only while `held` matches the current state of the slot that it owns.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from itertools import accumulate, pairwise
from typing import NamedTuple

from dynamo_ray.core.exact.ballots import NO_BALLOT, line_of, merged_lines
from dynamo_ray.core.exact.content import NO_ID, Content
from dynamo_ray.core.membership.membership import Slot

META_KEY = b""
"""The key under which a partition's metadata is stored. Clients cannot use an empty key."""
SIZES = struct.Struct(">HHHH")
SLOT = struct.Struct(">BIQ")
HELD, SEALED = 1, 2  # SEALED: a receiver has the votes, but may not use them until it owns the slot


class Floor(NamedTuple):
    """The highest promised ballot, operation id and version number among removed exact keys.

    A key without a register starts from these values.
    """

    promised: bytes = NO_BALLOT
    id: bytes = NO_ID
    version: int = 0

    def merged(self, other: Floor) -> Floor:
        promised, id_ = max(self.promised, other.promised), max(self.id, other.id)
        return Floor(promised, id_, max(self.version, other.version))

    def to_bytes(self) -> bytes:
        if self == EMPTY_FLOOR:
            return b""
        return self.id + self.version.to_bytes(8, "big") + self.promised

    @property
    def content(self) -> Content:
        return Content(version=self.version, forgotten=self.id)


EMPTY_FLOOR = Floor()


def decode_floor(data: bytes) -> Floor:
    if not data:
        return EMPTY_FLOOR
    return Floor(data[24:], data[:16], int.from_bytes(data[16:24], "big"))


class PartitionMeta(NamedTuple):
    lines: bytes
    held: bytes = b""
    floor: Floor = Floor()
    reserved: bytes = NO_BALLOT
    cutoff: bytes = NO_BALLOT

    def to_bytes(self) -> bytes:
        parts = self.lines, self.held, self.floor.to_bytes(), self.reserved
        return b"".join((SIZES.pack(*map(len, parts)), *parts, self.cutoff))

    def holds(self, slot: int, generation: int, copy: int) -> bool:
        return self.held == encode_held(slot, generation, line_of(self.lines, copy))

    def kept(self, slot: int, generation: int, index: int) -> PartitionMeta:
        """Return this metadata with the node's right to vote extended to `generation` of `slot`.

        If the node lacks any of the slot's earlier votes, the metadata is returned unchanged.
        `index` is the slot's position among the partition's N slots.
        """
        # The node has them if it had them in the previous generation, or received them in a move.
        line = line_of(self.lines, index)
        before = encode_held(slot, generation - 1, line) if generation else b""
        if self.held in (before, encode_held(slot, generation, line, SEALED)) and self.held:
            return self._replace(held=encode_held(slot, generation, line))
        return self

    def given(self, me: bytes, slots: Mapping[int, Slot]) -> PartitionMeta:
        """Return this metadata, with the right to vote revoked if the slot has a new owner.

        `me` is this node's id, and `slots` holds each slot's current owner and generation.
        """
        if self.held:
            _, slot, generation = SLOT.unpack_from(self.held)
            now = slots.get(slot)
            if now is not None and now.owner != me and now.generation >= generation:
                return self._replace(held=b"")
        return self

    def with_lines(self, lines: bytes) -> PartitionMeta:
        merged = merged_lines(self.lines, lines)
        return self if merged == self.lines else self._replace(lines=merged)


def encode_held(slot: int, generation: int, line: bytes, how: int = HELD) -> bytes:
    return SLOT.pack(how, slot, generation) + line


def decode_meta(data: bytes) -> PartitionMeta:
    """Decode a partition's metadata from bytes. Raises struct.error if they are truncated."""
    ends = list(accumulate(SIZES.unpack_from(data), initial=SIZES.size))
    lines, held, floor, reserved = (data[start:end] for start, end in pairwise(ends))
    return PartitionMeta(lines, held, decode_floor(floor), reserved, data[ends[-1] :])
