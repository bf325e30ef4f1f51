"""Digests, which a node sends in place of large states that its coordinator has from elsewhere.

A *digest* is a state without its payloads, and with another first byte. Nothing is hashed: a dot
names one write, so two states with the same clock and the same version fields read the same.
Digests exist only in replies to coordinators, and every parser of states rejects them.

The first byte is 3, and the payloads' lengths stay.
"""

from collections.abc import Sequence

from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.version import (
    FORMAT,
    LENGTH,
    LENGTH_IN_VERSION,
    VERSION,
    only_version_at,
    siblings,
    version_offsets,
)

DIGEST = b"\x03"
_STATE = bytes((FORMAT,))
# Up to this size, every owner sends its state, so that a get depends on no single one.
DIGEST_ABOVE = 16 * 1024


def is_digest(state: bytes | None) -> bool:
    return state is not None and state.startswith(DIGEST)


def digest_of(state: bytes) -> bytes:
    offsets = version_offsets(state)
    fields = (state[at : at + VERSION.size] for at in offsets[:-1])
    return b"".join([DIGEST, state[1 : offsets[0]], *fields])


def with_digests(states: Sequence[bytes | None], above: int) -> list[bytes | None]:
    """Replace the states of more than `above` bytes by their digests."""
    return [digest_of(state) if state and len(state) > above else state for state in states]


def omitted_bytes(digest: bytes) -> int:
    """Return the size of the payloads that `digest` lacks."""
    return sum(
        LENGTH.unpack_from(digest, at + LENGTH_IN_VERSION)[0] for at in _offsets(digest)[:-1]
    )


def emptied(state: bytes) -> bytes:
    """Return a state, or a digest's state, with empty payloads. It is only good for comparing."""
    offsets = _offsets(state) if is_digest(state) else version_offsets(state)
    fields = (state[at : at + LENGTH_IN_VERSION] + LENGTH.pack(0) for at in offsets[:-1])
    return b"".join([_STATE, state[1 : offsets[0]], *fields])


def adds_nothing(digest: bytes, state: bytes) -> bool:
    """Return whether merging the digest's state into `state` would leave that as it is."""
    known = emptied(state)
    return merge(known, emptied(digest)) == known


def _offsets(digest: bytes) -> range:
    """Return the offset of each version in `digest`, followed by its length."""
    return range(len(digest) - siblings(digest) * VERSION.size, len(digest) + 1, VERSION.size)


# ---- the reply to a mint, whose coordinator has the value


def without_value(state: bytes | None, value: bytes | None, above: int) -> bytes | None:
    """Return the digest of a state above `above` bytes that has only `value`, else the state."""
    if state is None or value is None or len(state) <= above:
        return state
    at = only_version_at(state)
    is_only = at and at + VERSION.size + len(value) == len(state) and state.endswith(value)
    return digest_of(state) if is_only else state


def with_value(state: bytes | None, value: bytes | None) -> bytes | None:
    """Reverse `without_value`."""
    if state is None or not is_digest(state):
        return state
    return b"".join([_STATE, state[1:], value or b""])
