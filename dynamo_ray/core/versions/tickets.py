"""Orders puts without a context that race, so that they leave one value (rule overwrites).

Such a put first reads its key's clock, and then is an ordinary put with that context. Two that read
at the same time have not seen each other, and would become siblings. So one node that answers
also gives the put a *ticket*, which becomes the put id of its version:

    issuer (10 bytes, a hash of the node's incarnation) · number (6 bytes, which only grows)

Puts whose tickets have the same issuer are *rivals*, and the higher ticket wins at any minter. Its
put has read later, so it began before the other returned, and the other cannot have seen it. No
delay can change that order, and it has no circles.

native/node/writes.c repeats this for a key with one version. The model is specs/overwrite.pml.
"""

from functools import reduce

from dynamo_ray.core.versions.clock import Clock, join
from dynamo_ray.core.versions.duplicate_puts import without_marks
from dynamo_ray.core.versions.version import (
    clock_of,
    decode,
    decode_clock,
    encode_clock,
    value_hash,
)

ISSUER_BYTES, NUMBER_BYTES = 10, 6


def ticket_of(incarnation: bytes, number: int) -> bytes:
    return value_hash(incarnation)[:ISSUER_BYTES] + number.to_bytes(NUMBER_BYTES)


def tickets_from(first: bytes, count: int) -> list[bytes]:
    """Return the tickets of an answer with `count` keys, which names only the `first`."""
    start = int.from_bytes(first)
    return [number.to_bytes(len(first)) for number in range(start, start + count)]


def has_seen_all(own: bytes | None, joined: bytes | None) -> bool:
    """Return whether the clock that a node has sent can stand for the clocks of all, `joined`.

    Marks are no writes, and reach every owner anyway.
    """
    if own == joined:
        return True
    others = without_marks(decode_clock(joined or own or b""))
    return (decode_clock(own) if own else Clock()).includes(others)


def with_rivals(held: bytes, context: bytes, ticket: bytes) -> bytes | None:
    """Return a put's `context`, extended by the rivals in `held` that the put replaces.

    Returns None if the put is *overtaken*: a rival counts as having replaced it already.
    May raise MalformedStateError if the context is invalid.
    """
    if context == clock_of(held):  # nothing was written since the read
        return context
    state, seen = decode(held), decode_clock(context)
    unseen = [version for version in state.versions if not seen.covers(version.dot)]
    rivals = [one for one in unseen if one.put_id.startswith(ticket[:ISSUER_BYTES])]
    if any(one.put_id > ticket for one in rivals):
        # The put may have read what its rival has not, and must then still replace that.
        is_done = len(unseen) == len(state.versions) and state.clock.includes(without_marks(seen))
        return None if is_done else context
    if rivals and len(rivals) == len(unseen):
        # An owner that has missed a rival may still hold what that one has replaced.
        return encode_clock(join(seen, state.clock))
    return encode_clock(reduce(Clock.with_dot, (one.dot for one in rivals), seen))
