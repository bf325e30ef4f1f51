"""Tracks the first phase of a batch of puts, in which one replica creates the new versions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from dynamo_ray.core.messages.effects import PutOutcome
from dynamo_ray.core.messages.messages import ALWAYS_REFUSED, Code, Failure, Merge, Mint, Minted
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.dates import age_ms
from dynamo_ray.core.versions.duplicate_puts import mark_of, with_mark
from dynamo_ray.core.versions.expiry import TTL_MAX_MS
from dynamo_ray.core.versions.merge import merge, merge_all
from dynamo_ray.core.versions.mint import stored_put_id
from dynamo_ray.core.versions.survivors import has_survivor, last_dots
from dynamo_ray.core.versions.version import clock_of, decode, dot_of, siblings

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
    states in the same order, and a *position* below is an index into it.
    """

    # Class-level defaults save time, because most puts change few of them.
    _refused: Sequence[tuple[int, int]] = ()  # the rows that are not live, each with its code
    _contexts: Sequence[bytes | None] = ()
    _merge = Merge((), (), ())
    _replies: tuple[Minted, ...] = ()  # of all nodes that have minted or recognised the puts
    _reports: tuple[tuple[int, bytes], ...] = ()  # the other nodes' states, by position
    _unfinished: Sequence[int] = ()  # the rows of the puts that have left a survivor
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
        states, self._contexts, self._replies = minted.states, minted.clocks, (minted,)
        if may_repeat or self._mint.again:
            dots = _marks(self._mint)
            states = [one and with_mark(one, dot) for one, dot in zip(states, dots, strict=True)]
            clocks = zip(minted.clocks, dots, strict=True)
            self._contexts = [one and with_mark(one, dot) for one, dot in clocks]
        if minted.codes:
            codes = minted.codes
            self.live = [row for row, code in enumerate(codes) if code == Code.OK]
            self._refused = [(row, code) for row, code in enumerate(codes) if code != Code.OK]
        self._merge = self._merge_of(states)
        if self._mint.overwrites:
            overwrites = [self._mint.contexts[row] is None for row in self.live]
            self._merge = replace(self._merge, overwrites=overwrites)
        return states != minted.states

    def on_late(self, minted: Minted) -> None:
        """Widen the contexts and doubt the refusals, because a second node has got the puts too."""
        # Rule overwrites: its states stay out of `_merge`. `find_survivors` would take what they
        # replace for gone, although the quorum has stored only the first node's states.
        contexts, late_contexts = list(self._contexts), minted.clocks
        self._replies += (minted,)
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

    @property
    def awaits_reports(self) -> bool:
        """Whether some put has no context, and `find_survivors` has yet to run."""
        return any(self._merge.overwrites)

    def on_reports(self, reports: Sequence[tuple[int, bytes]]) -> None:
        self._reports += tuple(reports)

    def on_time(self, now_ms: int) -> None:
        self._now_ms = max(self._now_ms, now_ms)

    def find_survivors(self) -> bool:
        """Flag the puts without a context that have left a survivor, given a quorum's reports.

        Returns True if the reports of another put show writes that the quorum must store first.
        Such a write may be all that replaces an older value, and only one node may have it.
        """
        states, contexts = list(self._merge.states), list(self._contexts)
        reported: dict[int, list[bytes]] = {}
        if (
            len(self._replies) > 1 or self._replies[0].contexts
        ):  # a retry gets the key's whole state
            reported = {at: [] for at, flag in enumerate(self._merge.overwrites) if flag}
        for position, state in self._reports:
            reported.setdefault(position, []).append(state)
        unfinished = []
        for position, reports in sorted(reported.items()):
            row, merged = self.live[position], merge_all([states[position], *reports])
            is_cut = not all(map(siblings, reports))  # a bare clock may stand for any survivor
            if is_cut or self._has_survivor(row, merged):
                unfinished.append(row)
                contexts[row] = merge(contexts[row] or b"", clock_of(merged))
            else:
                states[position] = merged
        has_news = states != list(self._merge.states)
        self._merge = replace(self._merge, states=states, overwrites=())
        self._contexts, self._unfinished = contexts, tuple(unfinished)
        return has_news

    def _has_survivor(self, row: int, merged: bytes) -> bool:
        mint, dots = self._mint, list[Dot]()
        put_id = stored_put_id(mint.put_ids[row], mint.values[row], None, mint.ttls_ms[row])
        for reply in self._replies:
            if (state := reply.states[row]) and (dot := dot_of(state, put_id)):
                dots.append(dot)
            elif state:  # the put was replaced at that node, and its context is then only its dot
                dots += last_dots(decode(reply.clocks[row] or b"").clock)
        return has_survivor(merged, put_id, dots)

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
            return PutOutcome(self._contexts, tuple(refusals), self._unfinished, ages_ms)
        failures = [Failure(row, code, w, received, reason) for row in self.live]
        failures += refusals
        return PutOutcome([None] * len(self._mint.keys), tuple(sorted(failures)))

    def _ages_ms(self) -> list[int]:
        mint, ages_ms = self._mint, [0] * len(self._mint.keys)
        for row, state in zip(self.live, self._merge.states, strict=True):
            value, ttl_ms = mint.values[row], mint.ttls_ms[row]
            if 0 < ttl_ms <= TTL_MAX_MS:  # an absolute expiry does not depend on the date
                put_id = stored_put_id(mint.put_ids[row], value, mint.contexts[row], ttl_ms)
                ages_ms[row] = age_ms(state, put_id, self._now_ms)
        return ages_ms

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


def may_succeed_elsewhere(minted: Minted) -> bool:
    """Return whether a node has applied none of the puts, but another node might."""
    return APPLIED.isdisjoint(minted.codes) and any(map(_depends_on_node, minted.codes))


def _depends_on_node(code: int) -> bool:
    return code not in APPLIED and code not in ALWAYS_REFUSED


def _marks(mint: Mint) -> list[Dot]:
    rows = zip(mint.put_ids, mint.values, mint.contexts, mint.ttls_ms, strict=True)
    return [mark_of(row[0], stored_put_id(*row), row[2] is not None) for row in rows]


def _failure(row: int, code: int, w: int) -> Failure:
    if code == Code.READ_ONLY:
        return Failure(row, Code.UNAVAILABLE, w, 0, READ_ONLY_TEXT)
    if code == Code.OVERLOADED:
        return Failure(row, code, w, 0, OVERLOADED_TEXT)
    return Failure(row, code, w, 0)
