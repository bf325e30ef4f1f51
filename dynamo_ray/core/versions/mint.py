"""Minting: how a put or delete creates a new version and replaces older ones (Dynamo §4.5).

A put replaces exactly the versions that its context covers. If the caller gives none, the client
reads one first (tickets.py). A put with the empty context (`CONCURRENT`) replaces no value and adds
a sibling. A delete with it replaces the tombstones that the node holds, which no reader can see.
They would otherwise pile up (client/rewriting.py).

Each put produces a delta: a small state with the new version and a clock that consists of the put's
context plus the new dot. Every owner merges the delta into the key's state. The client gets the
delta's clock as its next context, so its next put cannot replace a sibling that it has not seen.

Source: Almeida, Shoker, Baquero, "Delta state replicated data types" (2018).
"""

from hashlib import blake2b
from typing import NamedTuple

from dynamo_ray.core.versions.clock import Clock, Dot, clock
from dynamo_ray.core.versions.duplicate_puts import is_mark, with_mark
from dynamo_ray.core.versions.merge import merge_into, replaced
from dynamo_ray.core.versions.state_editing import RemovedVersion
from dynamo_ray.core.versions.version import (
    EMPTY_CLOCK,
    HEAD,
    SIMPLE_COUNTER,
    SIMPLE_HEAD,
    SIMPLE_WRITER,
    VERSION,
    Kind,
    State,
    Version,
    clock_of,
    decode,
    decode_clock,
    encode,
    encode_clock,
    is_simple,
)

PUT_ID_BYTES = 16
CONCURRENT = EMPTY_CLOCK
MAX_EXTRA_DOTS = 32  # of a context, beyond which `shortened` drops them


class VersionBody(NamedTuple):
    """The fields of a `Version` other than its dot."""

    kind: int
    wall_ms: int
    expiry_ms: int
    put_id: bytes
    payload: bytes


class MintResult(NamedTuple):
    state: bytes  # the key's new state at the minter
    delta: bytes  # what the other owners merge
    gone: list[RemovedVersion]  # the versions that the put has replaced at the minter
    short_context: bytes = b""

    @property
    def context(self) -> bytes:
        return self.short_context or clock_of(self.delta)


def stored_put_id(put_id: bytes, value: bytes | None, context: bytes, ttl_ms: int) -> bytes:
    """Return the id by which nodes recognise a retried put, or a delete if `value` is None.

    That is the ticket after the client's `put_id`, or else a hash of all the arguments. A different
    operation that reuses the client's id is thus not mistaken for a retry.
    """
    if ticket := put_id[PUT_ID_BYTES:]:
        return ticket
    kind = Kind.TOMBSTONE if value is None else Kind.VALUE
    header = b"%b%d.%d.%d." % (put_id, kind, ttl_ms, len(context))
    return blake2b(header + context + (value or b""), digest_size=PUT_ID_BYTES).digest()


def mint(state: bytes | None, dot: Dot, context: bytes, body: VersionBody) -> MintResult:
    """Add a version with `dot` and `body` to a key's `state` (None for a new key).

    The version replaces the versions that the encoded clock `context` covers. Raises
    MalformedStateError if `state` or `context` is malformed.
    """
    if state is None and context == EMPTY_CLOCK and dot.counter == 1:
        return _mint_simple(dot, body, [])
    if (
        state is not None
        and is_simple(state)
        and state[SIMPLE_WRITER] == dot.writer
        and context == clock_of(state)
    ):
        # The usual overwrite: a writer replaces its own version, and the key has no other.
        return _mint_simple(dot, body, replaced(state, None))
    return _mint_by_merge(state, dot, context, body)


def _mint_simple(dot: Dot, body: VersionBody, gone: list[RemovedVersion]) -> MintResult:
    counter = dot.counter.to_bytes(8, "big")
    event = dot.writer + counter
    kind, wall_ms, expiry_ms, put_id, payload = body
    version = VERSION.pack(0, dot.counter, kind, wall_ms, expiry_ms, put_id, len(payload))
    state = SIMPLE_HEAD + event + version + payload
    return MintResult(state, state, gone)


def _mint_by_merge(state: bytes | None, dot: Dot, context: bytes, body: VersionBody) -> MintResult:
    covered = _clock_to_replace(state, context, body.kind)
    delta = encode(State(covered.with_dot(dot), (Version(dot, *body),)))
    if state is None:
        return MintResult(delta, delta, [])
    after, gone = merge_into(state, delta)
    return MintResult(after, delta, gone)


def _clock_to_replace(state: bytes | None, context: bytes, kind: int) -> Clock:
    """Return a clock that covers the versions that a write replaces (rule put-modes)."""
    if context == CONCURRENT and kind == Kind.TOMBSTONE and state is not None:
        versions = decode(state).versions
        return clock({}, (version.dot for version in versions if version.kind == Kind.TOMBSTONE))
    return decode_clock(context)


def retry_context(dot: Dot, context: bytes) -> bytes:
    """Return the context for the client of a retried put, which has been minted with `dot`."""
    if is_mark(dot.writer):
        return with_mark(context, dot)
    return encode_clock(decode_clock(context).with_dot(dot))


def is_long(context: bytes) -> bool:
    return bool(HEAD.unpack_from(context)[2] > MAX_EXTRA_DOTS)


def shortened(minted: MintResult, dot: Dot) -> MintResult:
    """Return a put's result with the key's whole state for the owners, and a short context.

    Once another program's version has left a gap in it, a chain of puts would list each of its dots
    singly. Those dots are replaced, and the owners that store the whole state know that for good.
    """
    context = Clock(decode_clock(minted.context).vector).with_dot(dot)
    return minted._replace(delta=minted.state, short_context=encode_clock(context))


def own_dot(state: bytes | None, node_and_incarnation: bytes) -> Dot | None:
    """Return the newest dot in `state` from the given incarnation of a node, or None."""
    if state is None or node_and_incarnation not in clock_of(state):
        return None
    if is_simple(state):
        writer = state[SIMPLE_WRITER]
        is_own = writer.startswith(node_and_incarnation)
        return Dot(writer, int.from_bytes(state[SIMPLE_COUNTER], "big")) if is_own else None
    vector = decode(clock_of(state)).clock.vector
    own = [writer for writer in vector if writer.startswith(node_and_incarnation)]
    return Dot(max(own), vector[max(own)]) if own else None
