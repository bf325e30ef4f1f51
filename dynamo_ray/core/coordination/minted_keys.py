"""Tracks the first phase of a batch of puts, in which one replica creates the new versions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from dynamo_ray.core.messages.effects import PutOutcome
from dynamo_ray.core.messages.messages import ALWAYS_REFUSED, Code, Failure, Merge, Mint, Minted
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.duplicate_puts import mark_of, with_mark
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.mint import stored_put_id

READ_ONLY_TEXT = "the nodes refuse writes because their disks are full or failing; check the disks"
OVERLOADED_TEXT = "the storage nodes are overloaded"


class MintedKeys:
    """The versions that a node created for a batch of puts, and the errors of rejected puts.

    `live` lists the positions in the batch of the puts that were accepted.
    """

    # Class-level defaults save time, because most puts change few of them.
    _failures: Sequence[Failure] = ()
    _contexts: Sequence[bytes | None] = ()
    _merge = Merge((), (), ())

    def __init__(self, mint: Mint) -> None:
        self._mint = mint
        self.live: Sequence[int] = range(len(mint.keys))

    def on_minted(self, minted: Minted, w: int, may_repeat: bool) -> bool:
        """Prepare to replicate the versions that a node created for a batch of puts.

        `w` is the write quorum. `may_repeat` means that a second node may have applied the puts.
        In that case, or on a retry, deduplication markers are added to the versions. Returns True
        if this changed any version, which must then also be sent back to the node that created it.
        """
        # A put that may be minted twice gets a mark in its vector clock, to identify duplicates.
        states, self._contexts = minted.states, minted.clocks
        if may_repeat or self._mint.again:
            dots = _marks(self._mint)
            states = [one and with_mark(one, dot) for one, dot in zip(states, dots, strict=True)]
            clocks = zip(minted.clocks, dots, strict=True)
            self._contexts = [one and with_mark(one, dot) for one, dot in clocks]
        if minted.codes:
            codes = minted.codes
            self.live = [row for row, code in enumerate(codes) if code == Code.OK]
            # A refusal is not final if another node may have applied the put (rule known-outcomes).
            self._failures = [
                _failure(
                    row, Code.UNKNOWN if may_repeat and code not in ALWAYS_REFUSED else code, w
                )
                for row, code in enumerate(codes)
                if code != Code.OK
            ]
        self._merge = self._merge_of(states)
        return states != minted.states

    def on_late(self, minted: Minted) -> bool:
        """Merge in the versions from a late reply, when two nodes have applied the same puts.

        Returns True if that changed any of the states that are to be replicated.
        """
        states, contexts = list(self._merge.states), list(self._contexts)
        late_contexts = minted.clocks
        at = {key: position for position, key in enumerate(self._merge.keys)}
        for row in self.live:
            if late_context := late_contexts[row]:
                contexts[row] = merge(contexts[row] or late_context, late_context)
        for key, late in zip(self._mint.keys, minted.states, strict=True):
            if late and key in at:
                states[at[key]] = merge(states[at[key]], late)
        if states == self._merge.states:
            return False
        self._contexts = contexts
        self._merge = Merge(self._merge.keys, self._merge.partitions, states)
        return True

    def merge_for(self, owner: bytes | None) -> Merge:
        return self._merge if owner is None else replace(self._merge, hint_for=owner)

    def outcome(self, code: Code, w: int, received: int, reason: str) -> PutOutcome:
        if code == Code.OK:
            return PutOutcome(self._contexts, tuple(self._failures))
        failures = [Failure(row, code, w, received, reason) for row in self.live]
        failures += self._failures
        return PutOutcome([None] * len(self._mint.keys), tuple(sorted(failures)))

    def _merge_of(self, states: Sequence[bytes | None]) -> Merge:
        keys, partitions = self._mint.keys, self._mint.partitions
        if all(states):
            return Merge(keys, partitions, cast("Sequence[bytes]", states))
        rows = [row for row, state in enumerate(states) if state]
        return Merge(
            [keys[row] for row in rows],
            [partitions[row] for row in rows],
            [states[row] or b"" for row in rows],
        )


def _marks(mint: Mint) -> list[Dot]:
    rows = zip(mint.put_ids, mint.values, mint.contexts, mint.ttls_ms, strict=True)
    return [mark_of(row[0], stored_put_id(*row), row[2] is not None) for row in rows]


def _failure(row: int, code: int, w: int) -> Failure:
    if code == Code.READ_ONLY:
        return Failure(row, Code.UNAVAILABLE, w, 0, READ_ONLY_TEXT)
    if code == Code.OVERLOADED:
        return Failure(row, code, w, 0, OVERLOADED_TEXT)
    return Failure(row, code, w, 0)
