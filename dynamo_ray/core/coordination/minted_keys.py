"""Tracks the first phase of a batch of puts, in which one replica creates the new versions."""

from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from dynamo_ray.core.messages.effects import PutOutcome
from dynamo_ray.core.messages.messages import ALWAYS_REFUSED, Code, Failure, Merge, Mint, Minted
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.dates import age_ms
from dynamo_ray.core.versions.duplicate_puts import has_mark_like, mark_of, with_mark
from dynamo_ray.core.versions.expiry import TTL_MAX_MS
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.mint import stored_put_id

READ_ONLY_TEXT = (
    "the nodes refuse writes because their disks are full or failing, or their files are gone;"
    " `dynamo-ray status` says which"
)
OVERLOADED_TEXT = "the storage nodes are overloaded"
# A node's codes for a put that it has minted, now or earlier.
APPLIED = frozenset({Code.OK, Code.UNKNOWN})


class MintedKeys:
    """The versions that a node created for a batch of puts, and the errors of rejected puts.

    `live` lists the positions in the batch of the puts that were accepted. `_merge` has their
    states in the same order, and `_states` one entry for each put.
    """

    # Class-level defaults save time, because most puts change few of them.
    _refused: Sequence[tuple[int, int]] = ()  # the rows that are not live, each with its code
    _contexts: Sequence[bytes | None] = ()
    _states: Sequence[bytes | None] = ()
    _merge = Merge((), (), ())
    _now_ms = 0  # the latest time of the nodes to which a version seemed old

    def __init__(self, mint: Mint) -> None:
        self._mint = mint
        self.live: Sequence[int] = range(len(mint.keys))

    def on_minted(self, minted: Minted, may_repeat: bool) -> bool:
        """Prepare to replicate the versions that a node created for a batch of puts.

        `may_repeat` means that a second node may have applied the puts.
        In that case, or on a retry, deduplication markers are added to the versions. Returns True
        if this changed any version, which must then also be sent back to the node that created it.
        """
        # A put that may be minted twice gets a mark in its vector clock, to identify duplicates.
        states, self._contexts = minted.states, minted.clocks
        if may_repeat or self._mint.again:
            dots = _marks(self._mint)
            states = list(map(_marked, states, dots, strict=False))
            self._contexts = list(map(_marked, minted.clocks, dots, strict=False))
        if minted.codes:
            codes = minted.codes
            self.live = [row for row, code in enumerate(codes) if code == Code.OK]
            self._refused = [(row, code) for row, code in enumerate(codes) if code != Code.OK]
        self._states, self._merge = states, self._merge_of(states)
        return states != minted.states

    def on_late(self, minted: Minted) -> None:
        """Widen the contexts and doubt the refusals, because a second node has got the puts too."""
        contexts, late_contexts = list(self._contexts), minted.clocks
        self._refused = [
            (row, code if minted.codes and minted.codes[row] not in APPLIED else Code.UNKNOWN)
            for row, code in self._refused
        ]
        for row in self.live:
            if late_context := late_contexts[row]:
                contexts[row] = merge(contexts[row] or late_context, late_context)
        self._contexts = contexts

    @property
    def has_open_refusal(self) -> bool:
        """Whether some put was refused for a reason that need not hold at another node."""
        return any(_depends_on_node(code) for _, code in self._refused)

    def on_time(self, now_ms: int) -> None:
        self._now_ms = max(self._now_ms, now_ms)

    def merge_for(self, owner: bytes | None) -> Merge:
        return self._merge if owner is None else replace(self._merge, hint_for=owner)

    def outcome(
        self, code: Code, w: int, received: int, reason: str, may_repeat: bool
    ) -> PutOutcome:
        """Return the puts' results. `code` is that of the live ones."""
        # A refusal is not final if another node may apply the put (rule known-outcomes).
        refusals = [
            _failure(row, Code.UNKNOWN if may_repeat and _depends_on_node(why) else why, w)
            for row, why in self._refused
        ]
        if code == Code.OK:
            ages_ms = self._ages_ms() if self._now_ms else ()
            return PutOutcome(self._contexts, tuple(refusals), ages_ms)
        failures = [Failure(row, code, w, received, reason) for row in self.live]
        failures += refusals
        return PutOutcome([None] * len(self._mint.keys), tuple(sorted(failures)))

    def _ages_ms(self) -> list[int]:
        mint, ages_ms = self._mint, [0] * len(self._mint.keys)
        for row, state in enumerate(self._states):
            if state and 0 < mint.ttls_ms[row] <= TTL_MAX_MS:  # an absolute expiry needs no date
                ages_ms[row] = age_ms(state, _stored_id(mint, row), self._now_ms)
        return ages_ms

    def _merge_of(self, states: Sequence[bytes | None]) -> Merge:
        keys, partitions = self._mint.keys, self._mint.partitions
        has_ttl = any(self._mint.ttls_ms)
        if all(states):
            return Merge(keys, partitions, cast("Sequence[bytes]", states), has_ttl=has_ttl)
        rows = [row for row, state in enumerate(states) if state]
        return Merge(
            [keys[row] for row in rows],
            [partitions[row] for row in rows],
            [states[row] or b"" for row in rows],
            has_ttl=has_ttl,
        )


def may_succeed_elsewhere(minted: Minted) -> bool:
    """Return whether a node has applied none of the puts, but another node might."""
    return APPLIED.isdisjoint(minted.codes) and any(map(_depends_on_node, minted.codes))


def _depends_on_node(code: int) -> bool:
    return code not in APPLIED and code not in ALWAYS_REFUSED


def _stored_id(mint: Mint, row: int) -> bytes:
    return stored_put_id(mint.put_ids[row], mint.values[row], mint.contexts[row], mint.ttls_ms[row])


def _marks(mint: Mint) -> list[Dot]:
    return [mark_of(put_id, _stored_id(mint, row)) for row, put_id in enumerate(mint.put_ids)]


def _marked(state: bytes | None, mark: Dot) -> bytes | None:
    return state and (state if has_mark_like(state, mark) else with_mark(state, mark))


def _failure(row: int, code: int, w: int) -> Failure:
    if code == Code.READ_ONLY:
        return Failure(row, Code.UNAVAILABLE, w, 0, READ_ONLY_TEXT)
    if code == Code.OVERLOADED:
        return Failure(row, code, w, 0, OVERLOADED_TEXT)
    return Failure(row, code, w, 0)
