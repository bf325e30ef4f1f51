"""The canonical byte encoding of a key's state, which consists of its clock and its siblings.

States stay encoded in memory, in the log and on the wire, and are equal exactly if their bytes are.
A *dot* is a version's id, the pair (writer, counter). The layout, with big-endian integers:

    head      u8 format = 1 · three u32 counts: writers, extra dots, versions
    writers   writer id (30 bytes) · u64 counter in the version vector, or 0           sorted
    beyond    the extra dots, outside the vector: u32 writer index · u64 counter       sorted
    versions  u32 writer index · u64 counter · u8 kind · u64 wall ms · u64 expiry ms (0: never)
              · put id (16 bytes) · u32 length · payload                               sorted by dot

A context is a state without versions. Nearly every state is *simple*: it has one writer and only
that writer's latest version. Merges and puts read such states at fixed offsets, without decoding.
"""

import struct
from collections.abc import Collection, Iterable, Mapping
from enum import IntEnum
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

from dynamo_ray.core.hashing import blake2b
from dynamo_ray.core.values import value
from dynamo_ray.core.versions.clock import EMPTY, WRITER_BYTES, Clock, Dot
from dynamo_ray.core.versions.clock import clock as compact
from dynamo_ray.core.versions.expiry import DELETED_MS
from dynamo_ray.core.versions.shared_rows import KNOWN_FORMAT, still_needed

FORMAT = 1
HEAD = struct.Struct(">BIII")
WRITER = struct.Struct(">30sQ")
BEYOND = struct.Struct(">IQ")
VERSION = struct.Struct(">IQBQQ16sI")

# Unpacks a state with one writer and one version into the vector's counter, the writer's index,
# the dot's counter, the kind and the payload's length.
CANONICAL = struct.Struct(">QIQB32xI")

SIMPLE_HEAD = HEAD.pack(FORMAT, 1, 0, 1)
CLOCK_HEAD = HEAD.pack(FORMAT, 1, 0, 0)
EMPTY_CLOCK = HEAD.pack(FORMAT, 0, 0, 0)

# Offsets in a simple state: its vector entry, then from INDEX_AT on its version.
WRITER_AT = 13
COUNTER_AT = 43
INDEX_AT = 51
DOT_COUNTER_AT = 55
KIND_AT = 63
WALL_AT = 64
EXPIRY_AT = 72
PUT_ID_AT = 80
LENGTH_AT = 96
PAYLOAD_AT = 100

# Slices of a simple state. SIMPLE_EVENT is its only vector entry: the writer id and the counter.
SIMPLE_WRITER = slice(WRITER_AT, COUNTER_AT)
SIMPLE_COUNTER = slice(COUNTER_AT, INDEX_AT)
SIMPLE_EVENT = slice(WRITER_AT, INDEX_AT)
SIMPLE_DOT_COUNTER = slice(DOT_COUNTER_AT, KIND_AT)
SIMPLE_EXPIRY = slice(EXPIRY_AT, PUT_ID_AT)

# Encoded expiries. They are big-endian, so they compare as bytes.
NEVER = bytes(8)
_DELETED = DELETED_MS.to_bytes(8, "big")

# Offsets and slices within the bytes of one version.
KIND_IN_VERSION = 12
LENGTH_IN_VERSION = 45
DOT = slice(0, 12)
EXPIRY = slice(21, 29)
PUT_ID = slice(29, 45)

LENGTH = struct.Struct(">I")
HASH_BYTES = 16
HASH_LENGTH = HASH_BYTES.to_bytes(4, "big")


class Kind(IntEnum):
    VALUE = 0
    TOMBSTONE = 1
    PURGED = 2  # an expired value, of which only the hash is left


PURGED_KIND = bytes((Kind.PURGED,))

# The required payload length for each kind. None allows any length.
PAYLOADS: dict[int, int | None] = {Kind.VALUE: None, Kind.TOMBSTONE: 0, Kind.PURGED: HASH_BYTES}


class Version(NamedTuple):
    """A version of a key: a value, a tombstone, or a placeholder for an expired value.

    A placeholder's `payload` is the hash of the value, so that replicas can still be compared.
    `wall_ms` is the wall time at the writing node; merges choose no version by it.
    `expiry_ms` is the absolute expiry time, or 0 for never. `put_id` identifies the
    put, so that retries can be recognised.
    A tombstone has an expiry if all that it replaced expires (versions/self_contained.py).
    """

    dot: Dot
    kind: int
    wall_ms: int
    expiry_ms: int
    put_id: bytes
    payload: bytes


@value
class State:
    """A key's stored state: its siblings, sorted by version id, and a clock that covers them."""

    clock: Clock = EMPTY
    versions: tuple[Version, ...] = ()


class MalformedStateError(ValueError):
    """Raised if bytes are not a valid, canonical encoding of a key's clock and versions."""


def _corrupt(reason: str) -> MalformedStateError:
    return MalformedStateError(
        f"a key's state is corrupt: {reason}; if it came from a node, check the node's files with"
        " `dynamo-ray data verify`"
    )


def is_simple(state: bytes) -> bool:
    return state.startswith(SIMPLE_HEAD) and state[SIMPLE_COUNTER] == state[SIMPLE_DOT_COUNTER]


def only_version_at(state: bytes) -> int:
    """Return the offset of a state's only version, or 0 if it has none or several."""
    if state.startswith(SIMPLE_HEAD):
        return INDEX_AT
    _, n_writers, n_beyond, count = HEAD.unpack_from(state)
    return HEAD.size + n_writers * WRITER.size + n_beyond * BEYOND.size if count == 1 else 0


def encode(state: State) -> bytes:
    vector = state.clock.vector
    beyond = sorted(state.clock.beyond)
    writers = sorted({*vector, *(dot.writer for dot in beyond)})
    index = {writer: i for i, writer in enumerate(writers)}
    parts = [HEAD.pack(FORMAT, len(writers), len(beyond), len(state.versions))]
    parts += [WRITER.pack(writer, vector.get(writer, 0)) for writer in writers]
    parts += [BEYOND.pack(index[dot.writer], dot.counter) for dot in beyond]
    for dot, kind, wall_ms, expiry_ms, put_id, payload in state.versions:
        parts.append(
            VERSION.pack(
                index[dot.writer], dot.counter, kind, wall_ms, expiry_ms, put_id, len(payload)
            )
        )
        parts.append(payload)
    return b"".join(parts)


def encode_clock(clock: Clock) -> bytes:
    return encode(State(clock))


def decode(data: bytes) -> State:
    """Decode a key's state from bytes. Raises MalformedStateError if they cannot be parsed."""
    try:
        return _decode(data)
    except (struct.error, IndexError) as error:
        raise _corrupt(
            f"its {len(data)} bytes are truncated or refer to an unknown writer"
        ) from error


def decode_strict(data: bytes) -> State:
    """Decode a state. Raises MalformedStateError unless it is valid and in canonical form."""
    state = decode(data)
    is_compact = compact(state.clock.vector, state.clock.beyond) == state.clock
    if not is_compact or not all(map(_is_valid, state.versions)) or encode(state) != data:
        raise _corrupt(f"its {len(data)} bytes are not in canonical form")
    return state


def is_canonical(state: bytes) -> bool:
    """Return whether these bytes are a valid state in its only permitted encoding."""
    if state.startswith(SIMPLE_HEAD) and len(state) >= PAYLOAD_AT:
        counter, index, dot_counter, kind, length = CANONICAL.unpack_from(state, COUNTER_AT)
        is_whole = length == len(state) - PAYLOAD_AT and kind in PAYLOADS
        fits = is_whole and PAYLOADS[kind] in (None, length)
        return fits and index == 0 and 0 < dot_counter <= counter
    try:
        decode_strict(state)
    except MalformedStateError:
        return False
    return True


def decode_clock(data: bytes) -> Clock:
    """Decode a clock. Raises MalformedStateError if `data` is invalid or contains versions."""
    state = decode_strict(data)
    if state.versions:
        raise MalformedStateError(
            "the put's context is invalid: it contains versions, but must contain only a clock;"
            " read the key again to get a valid context"
        )
    return state.clock


def _is_valid(version: Version) -> bool:
    fits = PAYLOADS[version.kind] in (None, len(version.payload))
    return version.dot.counter > 0 and fits


def _decode(data: bytes) -> State:
    form, n_writers, n_beyond, n_versions = HEAD.unpack_from(data)
    if form != FORMAT:
        raise _corrupt(f"its format byte is {form} instead of {FORMAT}")
    end_of_clock = HEAD.size + n_writers * WRITER.size + n_beyond * BEYOND.size
    if end_of_clock + n_versions * VERSION.size > len(data):
        raise _corrupt(f"it has {len(data)} bytes, fewer than its header requires")
    at = HEAD.size + n_writers * WRITER.size
    table = list(WRITER.iter_unpack(data[HEAD.size : at]))
    beyond = [Dot(table[i][0], n) for i, n in BEYOND.iter_unpack(data[at:end_of_clock])]
    clock = Clock({writer: n for writer, n in table if n}, frozenset(beyond))
    return State(clock, tuple(_versions(data, end_of_clock, n_versions, table, clock)))


def _versions(
    data: bytes, at: int, count: int, table: list[tuple[bytes, int]], clock: Clock
) -> list[Version]:
    versions: list[Version] = []
    for _ in range(count):
        i, counter, kind, wall_ms, expiry_ms, put_id, length = VERSION.unpack_from(data, at)
        at += VERSION.size + length
        payload = data[at - length : at]
        dot = Dot(table[i][0], counter)
        in_order = not versions or versions[-1].dot < dot
        if len(payload) != length or kind > Kind.PURGED or not clock.covers(dot) or not in_order:
            raise _corrupt(f"its version {dot} is truncated or invalid")
        versions.append(Version(dot, kind, wall_ms, expiry_ms, put_id, payload))
    return versions


def clock_of(state: bytes) -> bytes:
    """Return the canonical bytes of a state's clock, without decoding the state."""
    if state.startswith(SIMPLE_HEAD):
        return CLOCK_HEAD + state[SIMPLE_EVENT]
    form, n_writers, n_beyond, _ = HEAD.unpack_from(state)
    end = HEAD.size + n_writers * WRITER.size + n_beyond * BEYOND.size
    return HEAD.pack(form, n_writers, n_beyond, 0) + state[HEAD.size : end]


def version_offsets(state: bytes) -> list[int]:
    """Return the start offset of each version in `state`, followed by the length of `state`."""
    _, n_writers, n_beyond, count = HEAD.unpack_from(state)
    at = HEAD.size + n_writers * WRITER.size + n_beyond * BEYOND.size
    offsets = [at]
    try:
        for _ in range(count):
            at += VERSION.size + LENGTH.unpack_from(state, at + LENGTH_IN_VERSION)[0]
            offsets.append(at)
    except struct.error:
        at = -1
    if at != len(state):
        raise _corrupt(f"its length fields do not add up to its size of {len(state)} bytes")
    return offsets


def versions_of(state: bytes) -> list[bytes]:
    """Split an encoded state into its encoded versions. Raises MalformedStateError if corrupt."""
    return [state[start:end] for start, end in pairwise(version_offsets(state))]


def value_hash(payload: bytes) -> bytes:
    """Return the hash that a version keeps in place of its value once that has expired."""
    return blake2b(payload, digest_size=HASH_BYTES).digest()


def purged(version: Version) -> Version:
    """Return `version` with its value, if any, replaced by a hash, as is done after it expires."""
    if version.kind != Kind.VALUE:
        return version
    return version._replace(kind=int(Kind.PURGED), payload=value_hash(version.payload))


def is_expired(version: Version, now_ms: int) -> bool:
    return 0 < version.expiry_ms <= now_ms


def has_value(state: bytes) -> bool:
    """Return whether a state holds a value, other than a lone empty one, or is malformed."""
    if not is_canonical(state):
        return True
    if is_simple(state):
        return state[KIND_AT] == Kind.VALUE and len(state) > PAYLOAD_AT
    return any(x.kind == Kind.VALUE and x.expiry_ms != DELETED_MS for x in decode(state).versions)


def never_expires(state: bytes) -> bool:
    """Return True if a quick look shows that nothing in `state` expires. False proves nothing."""
    return state.startswith(SIMPLE_HEAD) and state[SIMPLE_EXPIRY] == NEVER


def hide_expired(state: bytes, now_ms: int, keeps_deletes: bool = False) -> bytes:
    """Return `state` with the values that have expired by `now_ms` replaced by their hashes.

    A value stays if a live sibling needs it, or with `keeps_deletes` if its expiry is DELETED_MS.
    """
    if never_expires(state):
        return state
    versions = versions_of(state)
    now = max(0, now_ms).to_bytes(8, "big")
    exempt = _DELETED if keeps_deletes else NEVER
    gone = {version[DOT] for version in versions if exempt < version[EXPIRY] <= now}
    if 0 < len(gone) < len(versions):
        gone -= _needed_dots(versions, now)
    shown = [_purged_cached(version) if version[DOT] in gone else version for version in versions]
    return state if shown == versions else _with_versions(state, shown)


def _needed_dots(versions: list[bytes], now: bytes) -> set[bytes]:
    """Return the dots of the expired siblings without which removed items would come back."""
    shared = [version for version in versions if version.startswith(KNOWN_FORMAT, VERSION.size)]
    expired = {
        version[DOT]: version[VERSION.size :]
        for version in shared
        if NEVER < version[EXPIRY] <= now
    }
    live = [version[VERSION.size :] for version in shared if version[DOT] not in expired]
    if not live or not expired:
        return set()
    needed = still_needed(expired.values(), live)
    # The record of a delete has no items, and the next compaction must take over its removals.
    return {
        version[DOT]
        for version in shared
        if version[EXPIRY] == _DELETED or expired.get(version[DOT]) in needed
    }


def hide_puts(state: bytes, puts: Collection[bytes]) -> bytes:
    """Return `state` with the values of these put ids replaced by their hashes."""
    versions = versions_of(state)
    shown = [
        _purged_cached(version) if version[PUT_ID] in puts else version for version in versions
    ]
    return _with_versions(state, shown)


def with_payloads(state: bytes, edited: Mapping[bytes, bytes]) -> bytes:
    """Return `state` with each payload that is a key of `edited` replaced. The dots stay."""
    held = decode(state)
    versions = (one._replace(payload=edited.get(one.payload, one.payload)) for one in held.versions)
    return encode(State(held.clock, tuple(versions)))


def digest(state: bytes) -> bytes:
    """Return a 16-byte hash of `state`, for comparing copies of a key.

    The hash stays the same when a node frees an expired value and keeps only that value's hash.
    """
    if len(state) == PAYLOAD_AT and state[KIND_AT] and state.startswith(SIMPLE_HEAD):
        return blake2b(state, digest_size=HASH_BYTES).digest()  # a tombstone
    if is_simple(state):
        return blake2b(_purged_simple(state), digest_size=HASH_BYTES).digest()
    shown = _with_versions(state, map(_purged, versions_of(state)))
    return blake2b(shown, digest_size=HASH_BYTES).digest()


def _with_versions(state: bytes, versions: Iterable[bytes]) -> bytes:
    clock = clock_of(state)
    return b"".join([state[: HEAD.size], clock[HEAD.size :], *versions])


def _purged(version: bytes) -> bytes:
    if version[KIND_IN_VERSION] != Kind.VALUE:
        return version
    hashed = blake2b(memoryview(version)[VERSION.size :], digest_size=HASH_BYTES).digest()
    stamp = version[KIND_IN_VERSION + 1 : LENGTH_IN_VERSION]
    return version[:KIND_IN_VERSION] + PURGED_KIND + stamp + HASH_LENGTH + hashed


_purged_cached = lru_cache(maxsize=8)(_purged)  # the same expired value may be read many times


def _purged_simple(state: bytes) -> bytes:
    if state[KIND_AT] != Kind.VALUE:
        return state
    hashed = blake2b(memoryview(state)[PAYLOAD_AT:], digest_size=HASH_BYTES).digest()
    head = state[:KIND_AT] + PURGED_KIND + state[WALL_AT:LENGTH_AT]
    return head + HASH_LENGTH + hashed


def values(state: State) -> tuple[bytes, ...]:
    """Return the distinct values of a key's siblings, ordered by version id (dot)."""
    return tuple(dict.fromkeys(v.payload for v in state.versions if v.kind == Kind.VALUE))


def siblings(state: bytes) -> int:
    """Return the number of versions in `state`, tombstones included."""
    return int(HEAD.unpack_from(state)[3])


def dot_of(state: bytes, put_id: bytes) -> Dot | None:
    """Return the dot of the first version in `state` that has this put id, or None."""
    for at in version_offsets(state)[:-1]:
        if state[at + PUT_ID.start : at + PUT_ID.stop] == put_id:
            return decode_dot(dot_at(state, at))
    return None


def dot_at(state: bytes, at: int) -> bytes:
    """Return the encoded dot of the version at the offset `at`."""
    writer_at = HEAD.size + LENGTH.unpack_from(state, at)[0] * WRITER.size
    return state[writer_at : writer_at + WRITER_BYTES] + state[at + LENGTH.size : at + DOT.stop]


def put_ids_of(state: bytes) -> list[bytes]:
    return [state[at + PUT_ID.start : at + PUT_ID.stop] for at in version_offsets(state)[:-1]]


def decode_dot(data: bytes) -> Dot:
    return Dot(data[:WRITER_BYTES], int.from_bytes(data[WRITER_BYTES:], "big"))
