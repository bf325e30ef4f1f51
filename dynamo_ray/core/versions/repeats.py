"""Handling of a put that was minted at more than one node, so that it still acts as one write.

If an owner does not answer a put, the coordinator sends the put to another owner, and both may mint
it. The put then has two versions with the same put id (rule known-outcomes), and a client that
overwrites it may have seen only one. Marks in the key's clock record what happened to such a put:

    seen        A node minted the put and knew that it may have been minted before. The mark
                remains even when no version of the put is left.
    replaced    One version of the put was replaced, so its other versions are hidden from readers.
    shown       The put was replaced but stays visible, because otherwise no version would be.

Hidden versions stay in the state until a write that has seen them replaces them. They cannot simply
be dropped: two concurrent puts may each replace one version of the other, and both values would be
lost. The "shown" mark keeps both visible in that case.

A mark is encoded as an entry of the version vector, so that older releases preserve it:

    writer id     8 zero bytes · stored put id (16) · 6 bytes of 0 (seen), 255 (replaced) or
                  254 (shown)
    counter       the timestamp of the put id or of the version in ms, or 1 if it is unknown

A mark is never used as the dot of a version, because a put that is minted again after it was
replaced would then be covered at once. A clock keeps only the newest marks of puts that have no
version left, because repair/reap.py never cleans up the clock of a key that is written constantly.
"""

from __future__ import annotations

from collections.abc import Collection

from dynamo_ray.core.versions.clock import NODE_BYTES, WRITER_BYTES, Clock, Dot
from dynamo_ray.core.versions.version import (
    WRITER_AT,
    State,
    clock_of,
    decode,
    encode,
    hide_expired,
    hide_puts,
)

MARK = bytes(NODE_BYTES)  # no node has this id
TIME_BYTES = 6
MOST = 64  # limit per clock on marks whose put has no version left
_PUT_ID = slice(NODE_BYTES, NODE_BYTES + 16)
_SEEN = bytes(WRITER_BYTES - _PUT_ID.stop)
_REPLACED = b"\xff" * len(_SEEN)
_SHOWN = b"\xfe" * len(_SEEN)
# Older clients send put ids without a timestamp. A time outside this range is treated as very old.
_TIMES = range(1_600_000_000_000, 4_000_000_000_000)


def mark_of(put_id: bytes, stored_id: bytes) -> Dot:
    """Return the "seen" mark for a put, given the client's put id and the stored put id."""
    time_ms = int.from_bytes(put_id[:TIME_BYTES], "big")
    return Dot(MARK + stored_id + _SEEN, time_ms if time_ms in _TIMES else 1)


def is_mark(writer: bytes) -> bool:
    return writer.startswith(MARK)


def marked_puts(clock: Clock) -> set[bytes]:
    return {writer[_PUT_ID] for writer in clock.vector if is_mark(writer)}


def marks_of(puts: Collection[bytes], clock: Clock) -> set[bytes]:
    return {writer for writer in clock.vector if is_mark(writer) and writer[_PUT_ID] in puts}


def has_marks(state: bytes) -> bool:
    """Return whether the state's clock contains a mark. Marks sort before all real writers."""
    return state.startswith(MARK, WRITER_AT)


def mark_in(state: bytes, stored_id: bytes) -> Dot | None:
    if not has_marks(state):
        return None
    vector = decode(clock_of(state)).clock.vector
    found = [writer for writer in vector if writer.startswith(MARK + stored_id)]
    return Dot(found[0], vector[found[0]]) if found else None


def replaced_puts(clock: Clock) -> set[bytes]:
    return _puts_with(_REPLACED, clock)


def kept_in_sight(clock: Clock) -> set[bytes]:
    """Return the ids of puts that stay visible to readers although they are marked replaced."""
    return _puts_with(_SHOWN, clock)


def _puts_with(ending: bytes, clock: Clock) -> set[bytes]:
    return {one[_PUT_ID] for one in clock.vector if is_mark(one) and one.endswith(ending)}


def with_replaced(state: bytes, puts: Collection[bytes]) -> bytes:
    before = decode(state)
    vector = dict(before.clock.vector)
    for version in before.versions:
        if version.put_id in puts:
            writer = MARK + version.put_id + _REPLACED
            vector[writer] = max(1, version.wall_ms, vector.get(writer, 0))
    return encode(State(Clock(vector, before.clock.beyond), before.versions))


def hidden_puts(state: State) -> set[bytes]:
    """Return the stored ids of puts whose versions in this state are hidden from readers."""
    replaced = replaced_puts(state.clock)
    if not replaced:
        return replaced
    held = {version.put_id for version in state.versions}
    return set() if held <= replaced else held & replaced - kept_in_sight(state.clock)


def shown(state: bytes, now_ms: int) -> bytes:
    """Return `state` as a reader sees it at `now_ms`, with hidden and expired values purged."""
    if has_marks(state) and (hidden := hidden_puts(decode(state))):
        state = hide_puts(state, hidden)
    return hide_expired(state, now_ms)


def with_mark(state: bytes, mark: Dot) -> bytes:
    """Return the encoded state or clock with `mark` added to its version vector."""
    before = decode(state)
    vector = {**before.clock.vector, mark.writer: mark.counter}
    return encode(State(Clock(vector, before.clock.beyond), before.versions))


def settled(state: bytes) -> bytes:
    """Update the marks in a state after a merge, and return the resulting state.

    If all puts in the state are marked as replaced, they are also marked to stay visible, so that
    no value is lost. Marks whose put has no version left are dropped, except for the newest `MOST`.
    """
    before = decode(state)
    held = {version.put_id for version in before.versions}
    vector = dict(before.clock.vector)
    if held and held <= replaced_puts(before.clock):
        vector |= {MARK + put + _SHOWN: vector[MARK + put + _REPLACED] for put in held}
    idle = [one for one in vector if is_mark(one) and one[_PUT_ID] not in held]
    for one in sorted(idle, key=lambda one: (vector[one], one))[:-MOST]:
        del vector[one]
    if vector == before.clock.vector:
        return state
    return encode(State(Clock(vector, before.clock.beyond), before.versions))
