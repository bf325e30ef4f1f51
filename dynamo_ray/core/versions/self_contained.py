"""Self-contained versions, which need no tombstone once they have expired.

A tombstone exists to suppress older copies of what it replaced. A version is *self-contained* if it
expires, and everything that it replaced expires no later. Once it has expired, such copies are
invisible anyway, on a stale replica as in a hint or a backup. See the rule expired-alone in
docs/internals/invariants.md.

The writer id says whether a version is self-contained, so that all releases preserve the fact. If
its key epoch has the bits SELF_CONTAINED, so is each of its versions that has an expiry.
"""

from typing import NamedTuple

from dynamo_ray.core.versions.clock import KEY_EPOCH_BYTES
from dynamo_ray.core.versions.duplicate_puts import has_marks
from dynamo_ray.core.versions.expiry import expiry_of
from dynamo_ray.core.versions.version import (
    EMPTY_CLOCK,
    SIMPLE_COUNTER,
    SIMPLE_EXPIRY,
    SIMPLE_HEAD,
    SIMPLE_WRITER,
    clock_of,
    decode,
    decode_clock,
)

# Key epochs must rise, so the flag is the lowest bit. It counts only together with a high bit,
# which the key epochs of earlier releases never reach.
SELF_CONTAINED = 1 << 39 | 1
# Marks hide the duplicates of a retried put, which were minted later and so expire later.
MARKED_MS = 60_000
_FIRST = (1).to_bytes(8, "big")


class Lifetime(NamedTuple):
    """A new version's expiry (0: never), and whether all that it replaces expires by then."""

    expiry_ms: int
    is_self_contained: bool


FOREVER = Lifetime(0, is_self_contained=False)


def is_flagged(writer: bytes) -> bool:
    """Return whether this writer id's versions are self-contained if they have an expiry."""
    return int.from_bytes(writer[-KEY_EPOCH_BYTES:], "big") & SELF_CONTAINED == SELF_CONTAINED


def key_epoch_after(last: int, flagged: bool) -> int:
    if flagged:
        return last + 1 | SELF_CONTAINED
    return last + 1 + (last + 1 & SELF_CONTAINED == SELF_CONTAINED)


def last_expiry_ms(state: bytes) -> int:
    """Return the latest expiry in `state` if all its versions are self-contained, or else 0."""
    if state.startswith(SIMPLE_HEAD):
        expiry_ms = int.from_bytes(state[SIMPLE_EXPIRY], "big")
        # A key's first write has replaced nothing, whichever release made it.
        is_first = state[SIMPLE_COUNTER] == _FIRST
        return expiry_ms if expiry_ms and (is_first or is_flagged(state[SIMPLE_WRITER])) else 0
    versions = decode(state).versions
    if all(version.expiry_ms and is_flagged(version.dot.writer) for version in versions):
        return max((version.expiry_ms for version in versions), default=0)
    return 0


def is_droppable(state: bytes, expired_ms: int) -> bool:
    """Return whether a node may forget `state` by itself once the time `expired_ms` has passed."""
    return 0 < last_expiry_ms(state) <= expired_ms - MARKED_MS * has_marks(state)


def lifetime_of_write(
    held: bytes | None, context: bytes, value: bytes | None, ttl_ms: int, now_ms: int
) -> Lifetime:
    """Return the lifetime of the version that a put creates, or a delete if `value` is None.

    May raise MalformedStateError if the context is invalid.
    """
    if value is None:  # a tombstone is needed only until all that it replaces has expired
        replaced_ms = replaced_expiry_ms(held, context)
        return Lifetime(replaced_ms, is_self_contained=True) if replaced_ms else FOREVER
    if not ttl_ms:
        return FOREVER
    expiry_ms = expiry_of(ttl_ms, now_ms)
    replaced_ms = replaced_expiry_ms(held, context)
    return Lifetime(expiry_ms, replaced_ms is not None and replaced_ms <= expiry_ms)


def replaced_expiry_ms(held: bytes | None, context: bytes) -> int | None:
    """Return a time by which all that a put replaces expires, or None if the node cannot tell.

    Raises MalformedStateError if the context is invalid.
    """
    if held is None:
        return 0 if context == EMPTY_CLOCK else None
    expiry_ms = last_expiry_ms(held)
    return expiry_ms if expiry_ms and _covers(clock_of(held), context) else None


def _covers(clock: bytes, context: bytes) -> bool:
    return context == clock or decode(clock).clock.includes(decode_clock(context))
