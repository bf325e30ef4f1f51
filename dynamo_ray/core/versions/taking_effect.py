"""Keeps a put without a context from undoing the write that has replaced it (rule effect-once).

Such a put can be minted more than once: it is resent, or it needs a second put. Meanwhile a reader
may have seen its first version, and replaced that with a write that has a context. A node that
never held the first version cannot tell this write from an older value. So:

1. A read marks a version that too few owners have. The marker reaches the next write's clock
   through its context, and every node that holds that write then recognises the put.
2. A resent put replaces nothing at a node that holds a version with a context.
3. Its second put replaces such a version only if enough owners have reported, and none knows that
   the put is replaced (core/coordination/minted_keys.py). If a read has needed no marker, one of
   them was in its majority.
4. The second put is a duplicate of the first, so whatever replaces one of them hides the other.

The model is specs/effect_once.pml.
"""

from collections.abc import Iterable
from functools import reduce
from typing import NamedTuple

from dynamo_ray.core.versions.clock import Clock
from dynamo_ray.core.versions.duplicate_puts import (
    Seen,
    has_marks,
    hidden_puts,
    marked_puts,
    marks_of,
    puts_seen,
    read_mark,
    replaced_puts,
    with_mark,
    without_marks,
)
from dynamo_ray.core.versions.mint import CONCURRENT, MintResult, stored_put_id
from dynamo_ray.core.versions.version import (
    EMPTY_CLOCK,
    State,
    Version,
    decode,
    decode_clock,
    encode,
    encode_clock,
    had_context,
)


def read_quorum_without_marks(n: int) -> int:
    """Return how many of `n` owners must send equal states for a read to mark nothing."""
    return n // 2 + 1


def report_quorum(n: int) -> int:
    """Return how many of `n` owners must report before a resent put replaces what had a context."""
    return n - read_quorum_without_marks(n) + 1


def with_read_marks(state: bytes, since_ms: float = 0) -> bytes:
    """Return `state` with a reader's markers for the puts without a context that it shows.

    Those are the puts that are dated from `since_ms` on, and those that have a marker already.
    """
    whole = decode(state)
    marked = marked_puts(whole.clock)
    done = puts_seen(Seen.READ, whole.clock) | puts_seen(Seen.WITH_CONTEXT, whole.clock)
    done |= hidden_puts(whole)
    for version in whole.versions:
        is_young = not had_context(version) and version.wall_ms >= since_ms
        if version.put_id not in done and (is_young or version.put_id in marked):
            state = with_mark(state, read_mark(version, version.put_id in marked))
            done.add(version.put_id)
    return state


def any_had_context(versions: Iterable[Version]) -> bool:
    return any(map(had_context, versions))


def is_sparing(state: bytes) -> bool:
    """Return whether `state` is the delta of a resend that has replaced nothing."""
    if not has_marks(state) or len((whole := decode(state)).versions) != 1:
        return False
    return _sparing_version(whole, whole.versions[0].put_id) is not None


def sparing_delta(state: bytes, put_id: bytes) -> bytes | None:
    """Return the delta of the resend that has put a sibling into `state`, unless it is replaced."""
    whole = decode(state)
    if put_id in replaced_puts(whole.clock) or not (version := _sparing_version(whole, put_id)):
        return None
    marks = {one: whole.clock.vector[one] for one in marks_of({put_id}, whole.clock)}
    return encode(State(Clock(marks).with_dot(version.dot), (version,)))


def _sparing_version(state: State, put_id: bytes) -> Version | None:
    is_marked = put_id in puts_seen(Seen.SPARING, state.clock)
    own = (one for one in state.versions if one.put_id == put_id and had_context(one))
    return next(own, None) if is_marked else None


class MintTerms(NamedTuple):
    """How a node mints one put.

    stored_id    the id that its version gets
    context      the clock that it replaces, or None for all that the node holds
    has_context  how its version is dated (`date_of_write`)
    seen         the kind of marker that it needs if another node may mint it too
    """

    stored_id: bytes
    context: bytes | None
    has_context: bool
    seen: Seen

    @classmethod
    def of(
        cls,
        put_id: bytes,
        value: bytes | None,
        context: bytes | None,
        ttl_ms: int,
        held_at_resend: bytes | None = None,
    ) -> MintTerms:
        """Return the terms of a put. If it may spare, `held_at_resend` is the minter's state.

        May raise MalformedStateError if the context is invalid.
        """
        if context is None:
            stored_id = stored_put_id(put_id, value, None, ttl_ms)
            if held_at_resend and any_had_context(decode(held_at_resend).versions):
                return cls(stored_id, CONCURRENT, True, Seen.SPARING)
            return cls(stored_id, None, False, Seen.WITHOUT_CONTEXT)
        first_id = _first_put_id(put_id, value, context, ttl_ms)
        if first_id is not None and first_id not in replaced_puts(decode_clock(context)):
            return cls(first_id, context, False, Seen.SECOND)
        stored_id = stored_put_id(put_id, value, context, ttl_ms)
        return cls(stored_id, context, first_id is None, Seen.WITH_CONTEXT)

    @property
    def adds_duplicate(self) -> bool:
        """Whether the new version may stand beside others, although the caller wants no sibling."""
        return self.seen in (Seen.SPARING, Seen.SECOND)

    def context_after(self, minted: MintResult) -> bytes:
        """Return the context for the caller, which after a second put covers the first one too."""
        if self.seen is not Seen.SECOND:
            return minted.context
        own = (x.dot for x in decode(minted.state).versions if x.put_id == self.stored_id)
        return encode_clock(reduce(Clock.with_dot, own, decode_clock(minted.context)))

    def has_more_to_replace(self, held: bytes | None) -> bool:
        """Return whether this is a second put whose work `held` does not show yet."""
        if self.seen is not Seen.SECOND or self.context is None:
            return False
        state, seen = decode(held or EMPTY_CLOCK), decode_clock(self.context)
        has_covered = any(seen.covers(version.dot) for version in state.versions)
        return has_covered or not state.clock.includes(without_marks(seen))


def _first_put_id(put_id: bytes, value: bytes | None, context: bytes, ttl_ms: int) -> bytes | None:
    """Return the stored id of the put that this one is the second put of, or None."""
    if not has_marks(context) or Seen.SECOND.ending not in context:
        return None
    first_id = stored_put_id(put_id, value, None, ttl_ms)
    return first_id if first_id in puts_seen(Seen.SECOND, decode_clock(context)) else None
