"""Tracks the first phase of a batch of puts, in which one replica creates the new versions."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import compress
from typing import cast

from dynamo_ray.core.messages.effects import PutOutcome
from dynamo_ray.core.messages.messages import ALWAYS_REFUSED, Code, Failure, Merge, Mint, Minted
from dynamo_ray.core.versions.clock import Dot, before, join
from dynamo_ray.core.versions.dates import age_ms
from dynamo_ray.core.versions.digests import emptied, is_digest
from dynamo_ray.core.versions.duplicate_puts import (
    Seen,
    has_mark_like,
    mark_of,
    may_have_lost_marks,
    replaced_mark,
    replaced_puts,
    with_mark,
)
from dynamo_ray.core.versions.expiry import TTL_MAX_MS
from dynamo_ray.core.versions.merge import merge, merge_all
from dynamo_ray.core.versions.survivors import has_survivor, is_replaced, last_dots
from dynamo_ray.core.versions.taking_effect import MintTerms, any_had_context, is_sparing
from dynamo_ray.core.versions.version import (
    decode,
    dot_of,
    encode_clock,
    siblings,
)

READ_ONLY_TEXT = (
    "the nodes refuse writes because their disks are full or failing, or their files are gone;"
    " `dynamo-ray status` says which"
)
SPARED_TEXT = (
    "the write was applied, but an older value may remain beside a write that may have replaced it;"
    " read the key, and write it with that read's context"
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
    _spared: Sequence[int] = ()  # those whose survivors may have replaced them, and so must stay
    _is_resent = False  # another node may have minted the puts
    has_spared = False  # the minter has left its versions to a second put, and must report them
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
            self._is_resent, dots = True, _marks(self._mint)
            states = list(map(_marked, states, dots, strict=False))
            self._contexts = list(map(_marked, minted.clocks, dots, strict=False))
        if minted.codes:
            codes = minted.codes
            self.live = [row for row, code in enumerate(codes) if code == Code.OK]
            self._refused = [(row, code) for row, code in enumerate(codes) if code != Code.OK]
        self._merge = self._merge_of(states)
        if self._mint.overwrites:
            overwrites = [self._mint.contexts[row] is None for row in self.live]
            self._merge = replace(self._merge, overwrites=overwrites)
            # The other attempt may have been refused since the minter was allowed to spare.
            self.has_spared = any(map(is_sparing, compress(self._merge.states, overwrites)))
            if self._digest_reports():
                self._merge = replace(self._merge, digest_reports=True)
        return states != minted.states

    def _digest_reports(self) -> bool:
        # A bare clock would not show which versions are a resent put's own, or had a context.
        return (self._is_resent or self.has_spared) and self.awaits_reports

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

    @property
    def needs_report_quorum(self) -> bool:
        """Whether a resent put has met a version with a context, which may have replaced it."""
        if not self._is_resent or not self.awaits_reports:
            return False
        states = [
            *compress(self._merge.states, self._merge.overwrites),
            *(x for _, x in self._reports),
        ]
        return any(any_had_context(decode(emptied(state)).versions) for state in states)

    def on_reports(self, reports: Sequence[tuple[int, bytes]]) -> None:
        self._reports += tuple(reports)

    def on_time(self, now_ms: int) -> None:
        self._now_ms = max(self._now_ms, now_ms)

    def find_survivors(self, has_report_quorum: bool = True) -> bool:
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
        unfinished, spared = [], []
        for position, reports in sorted(reported.items()):
            row, known = self.live[position], [states[position], *reports]
            # What lacks its values cannot be stored, so only a second put can settle it.
            is_cut = any(is_digest(one) or not siblings(one) for one in reports)
            known = list(map(emptied, known)) if is_cut else known
            merged = merge_all(known)
            if not is_cut and not self._has_survivor(row, merged):
                states[position] = merged
            elif self._must_spare(row, known, has_report_quorum):
                spared.append(row)
            else:
                unfinished.append(row)
                contexts[row] = self._second_context(row, contexts[row] or b"", merged)
        has_news = states != list(self._merge.states)
        self._merge = replace(self._merge, states=states, overwrites=(), digest_reports=False)
        self._contexts, self._unfinished = contexts, tuple(unfinished)
        self._spared = tuple(spared)
        return has_news

    def _must_spare(self, row: int, states: list[bytes], has_quorum: bool) -> bool:
        """Return whether a survivor may be a write that had the put's context (effect-once)."""
        put_id = _terms(self._mint, row).stored_id
        if any(put_id in replaced_puts(decode(one).clock) for one in states if not siblings(one)):
            return True
        known = decode(merge_all([one for one in states if siblings(one)]))
        if not any_had_context(one for one in known.versions if one.put_id != put_id):
            return False
        may_miss_it = self._is_resent and (not has_quorum or may_have_lost_marks(known))
        return may_miss_it or is_replaced(known, put_id)

    def _second_context(self, row: int, context: bytes, merged: bytes) -> bytes:
        """Return the context of a second put, with the markers that tell its minter what it is."""
        put_id, state = _terms(self._mint, row).stored_id, decode(merged)
        seen = join(decode(context).clock, state.clock)
        mark = mark_of(self._mint.put_ids[row], put_id, Seen.SECOND)
        if is_replaced(state, put_id):  # it needs a new id, or it would be hidden
            context = with_mark(encode_clock(seen), replaced_mark(put_id, mark.counter))
        else:  # its versions stay, so that a write with the context of one hides the second put
            own = (version.dot for version in state.versions if version.put_id == put_id)
            context = encode_clock(before(seen, own))
        return with_mark(context, mark)

    def _has_survivor(self, row: int, merged: bytes) -> bool:
        put_id, dots = _terms(self._mint, row).stored_id, list[Dot]()
        for reply in self._replies:
            if (state := reply.states[row]) and (dot := dot_of(state, put_id)):
                dots.append(dot)
            elif state:  # the put was replaced at that node, and its context is then only its dot
                dots += last_dots(decode(reply.clocks[row] or b"").clock)
        return has_survivor(merged, put_id, dots)

    def merge_for(self, owner: bytes | None) -> Merge:
        return self._merge if owner is None else replace(self._merge, hint_for=owner)

    def outcome(
        self, code: Code, w: int, received: int, reason: str, may_repeat: bool, strict: bool = False
    ) -> PutOutcome:
        """Return the puts' results. `code` is that of the live ones."""
        # A refusal is not final if another node may apply the put (rule known-outcomes).
        refusals = [
            _failure(row, Code.UNKNOWN if may_repeat and _depends_on_node(why) else why, w)
            for row, why in self._refused
        ]
        if code == Code.OK:
            ages_ms = self._ages_ms() if self._now_ms else ()
            contexts, spared = self._contexts, self._spared
            if strict and spared:
                refusals += [Failure(row, Code.UNKNOWN, w, received, SPARED_TEXT) for row in spared]
                contexts = [None if row in spared else one for row, one in enumerate(contexts)]
                spared = ()
            return PutOutcome(contexts, tuple(refusals), self._unfinished, ages_ms, spared=spared)
        failures = [Failure(row, code, w, received, reason) for row in self.live]
        failures += refusals
        return PutOutcome([None] * len(self._mint.keys), tuple(sorted(failures)))

    def _ages_ms(self) -> list[int]:
        mint, ages_ms = self._mint, [0] * len(self._mint.keys)
        for row, state in zip(self.live, self._merge.states, strict=True):
            if (
                0 < mint.ttls_ms[row] <= TTL_MAX_MS
            ):  # an absolute expiry does not depend on the date
                ages_ms[row] = age_ms(state, _terms(mint, row).stored_id, self._now_ms)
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


def _terms(mint: Mint, row: int) -> MintTerms:
    return MintTerms.of(mint.put_ids[row], mint.values[row], mint.contexts[row], mint.ttls_ms[row])


def _marks(mint: Mint) -> list[Dot]:
    terms = (_terms(mint, row) for row in range(len(mint.keys)))
    pairs = zip(mint.put_ids, terms, strict=True)
    return [mark_of(put_id, one.stored_id, one.seen) for put_id, one in pairs]


def _marked(state: bytes | None, mark: Dot) -> bytes | None:
    return state and (state if has_mark_like(state, mark) else with_mark(state, mark))


def _failure(row: int, code: int, w: int) -> Failure:
    if code == Code.READ_ONLY:
        return Failure(row, Code.UNAVAILABLE, w, 0, READ_ONLY_TEXT)
    if code == Code.OVERLOADED:
        return Failure(row, code, w, 0, OVERLOADED_TEXT)
    return Failure(row, code, w, 0)
