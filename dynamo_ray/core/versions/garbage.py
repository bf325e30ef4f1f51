"""Functions that find garbage in a key's state: tombstones, expired values, unused clock entries.

A clock entry is unused if none of its writer's versions is left. All this garbage must be kept as
long as an older copy of the key could reappear, or a merge would bring that copy's values back.
repair/reap.py decides when it can be removed.
"""

from __future__ import annotations

from collections.abc import Iterable

from dynamo_ray.core.versions.clock import WRITER_BYTES, clock
from dynamo_ray.core.versions.duplicate_puts import has_marks, hidden_puts, marks_of, visible_state
from dynamo_ray.core.versions.version import (
    BEYOND,
    EXPIRY_AT,
    HEAD,
    KIND_AT,
    NEVER,
    SIMPLE_HEAD,
    VERSION,
    WALL_AT,
    WRITER,
    Kind,
    State,
    Version,
    decode,
    encode,
)

_VALUE = bytes((Kind.VALUE,))
_KIND, _EXPIRY = slice(KIND_AT, WALL_AT), slice(EXPIRY_AT, EXPIRY_AT + len(NEVER))


def is_plain_value(state: bytes) -> bool:
    """Return True if `state` is a single value without an expiry, and has only one writer.

    Garbage collection uses this quick check to skip such states without decoding them.
    """
    return state[_KIND] == _VALUE and state[_EXPIRY] == NEVER and state.startswith(SIMPLE_HEAD)


def is_live(state: bytes, now_ms: int) -> bool:
    """Return whether a read at the wall time `now_ms` finds a value in `state`."""
    if has_marks(state):
        state = visible_state(state, now_ms)
    _, writers, beyond, count = HEAD.unpack_from(state)
    at = HEAD.size + writers * WRITER.size + beyond * BEYOND.size
    for _ in range(count):
        _, _, kind, _, expiry_ms, _, length = VERSION.unpack_from(state, at)
        if kind == _VALUE[0] and not 0 < expiry_ms <= now_ms:
            return True
        at += VERSION.size + length
    return False


def last_change_ms(state: State) -> int:
    return max((version.wall_ms for version in state.versions), default=0)


def dead_since_ms(state: State) -> int:
    """Return the wall time by which all of the key's values are deleted or expired.

    The time may be in the future. Return 0 if the key has a value that never expires.
    """
    hidden = hidden_puts(state)
    ends = [one.wall_ms if one.put_id in hidden else _end_ms(one) for one in state.versions]
    return max(ends) if ends and all(ends) else 0


def is_collectable(state: State, limit_ms: int) -> bool:
    """Return whether a key's `state` is due for garbage collection, given the cutoff `limit_ms`.

    It is due in two cases:
    - The key was deleted or had expired by the cutoff (a wall-clock time).
    - The key is unchanged since the cutoff, and its vector clock has entries that no sibling uses.
    """
    if since_ms := dead_since_ms(state):
        return since_ms <= limit_ms
    return bool(idle_writers(state)) and last_change_ms(state) <= limit_ms


def idle_writers(state: State) -> tuple[bytes, ...]:
    writers = {*state.clock.vector, *(dot.writer for dot in state.clock.beyond)}
    return tuple(sorted(writers - _used_writers(state)))


def without_writers(state: bytes, writers: Iterable[bytes]) -> bytes:
    held = decode(state)
    gone = set(writers) - _used_writers(held)
    vector = {writer: n for writer, n in held.clock.vector.items() if writer not in gone}
    beyond = [dot for dot in held.clock.beyond if dot.writer not in gone]
    return encode(State(clock(vector, beyond), held.versions))


def writers_in(column: bytes) -> list[bytes]:
    return [column[i : i + WRITER_BYTES] for i in range(0, len(column), WRITER_BYTES)]


def _used_writers(state: State) -> set[bytes]:
    used = {version.dot.writer for version in state.versions}
    return used | marks_of({version.put_id for version in state.versions}, state.clock)


def _end_ms(version: Version) -> int:
    return version.wall_ms if version.kind == Kind.TOMBSTONE else version.expiry_ms
