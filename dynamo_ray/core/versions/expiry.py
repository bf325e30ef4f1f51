"""Encoding of a value's time to live (TTL) as one integer, and its conversion to an expiry time.

    0                   the value never expires
    up to TTL_MAX_MS    a duration in ms, counted from the wall time at the writing node
    above TTL_MAX_MS    TTL_MAX_MS plus an absolute expiry time
    KEEP_TTL            (exact keys only) keep the remaining lifetime of the replaced value

A client normally sends a duration, because its system clock may differ from the nodes'. It sends an
absolute time only to rewrite a value without changing its expiry.
"""

TTL_MAX_MS = 100 * 366 * 24 * 3600 * 1000
KEEP_TTL = TTL_MAX_MS + 1
MAX_ENCODED_TTL = TTL_MAX_MS + (1 << 48)
"""The largest valid encoded TTL."""
DELETED_MS = 1
"""The expiry of a value that records a delete. Nodes keep it whole, for as long as a tombstone."""


def absolute_ttl(expiry_ms: int) -> int:
    """Encode an absolute expiry time (Unix ms) for a put's TTL field, in place of a duration."""
    return TTL_MAX_MS + expiry_ms


def expiry_of(ttl_ms: int, now_ms: int) -> int:
    """Return the expiry time (Unix ms) of a version written at `now_ms`, or 0 if it has no TTL."""
    if ttl_ms > TTL_MAX_MS:
        return ttl_ms - TTL_MAX_MS
    return now_ms + ttl_ms if ttl_ms else 0
