"""Functions on a whole column of states, for backups, restores and dumps.

Callers use native/columns.py, which runs the equal code in native/versions/columns.c if it can.
"""

from collections.abc import Iterable, Sequence
from enum import IntEnum
from itertools import compress, count

from dynamo_ray.core.versions.clock import NODE_BYTES, Dot
from dynamo_ray.core.versions.duplicate_puts import has_marks
from dynamo_ray.core.versions.restoring import overwriting
from dynamo_ray.core.versions.version import (
    BEYOND,
    FORMAT,
    HEAD,
    KIND_AT,
    SIMPLE_HEAD,
    SIMPLE_WRITER,
    VERSION,
    WRITER,
    Kind,
    decode,
)


class Shape(IntEnum):
    """The kind of content in a state, as far as that is clear without decoding it."""

    LIVE = 0  # one value
    DEAD = 1  # one tombstone or expired value
    HARD = 2  # anything else: siblings, marks, or a shared value


def shapes_of(states: Sequence[bytes], now_ms: int, magic: bytes) -> bytes:
    """Return the Shape of each state. Shared values begin with `magic`, unless that is empty."""
    return bytes(_shape_of(state, now_ms, magic) for state in states)


def rows_with(shape: Shape, shapes: bytes) -> list[int]:
    return rows_where(map(shape.__eq__, shapes)) if shape in shapes else []


def rows_where(flags: Iterable[object]) -> list[int]:
    return list(compress(count(), flags))


def values_of(states: Sequence[bytes]) -> tuple[list[bytes], list[int]]:
    """Return the payload and wall time of each state's only version, or else b"" and 0."""
    rows = list(zip(states, map(_only_version_at, states), strict=True))
    payloads = [state[at + VERSION.size :] if at else b"" for state, at in rows]
    return payloads, [VERSION.unpack_from(state, at)[3] if at else 0 for state, at in rows]


def highest_writers(states: Sequence[bytes]) -> list[bytes]:
    """Return each node's highest writer id that has a value in `states`, in ascending order."""
    writers = []
    for state in states:
        if not state.startswith(SIMPLE_HEAD):
            writers += [x.dot.writer for x in decode(state).versions if x.kind == Kind.VALUE]
        elif state[KIND_AT] == Kind.VALUE:
            writers.append(state[SIMPLE_WRITER])
    return list({writer[:NODE_BYTES]: writer for writer in sorted(writers)}.values())


def overwriting_all(
    keys: list[bytes], replaced: list[bytes], saved: list[bytes], writer: bytes, now_ms: int
) -> list[bytes]:
    """Return for each key a state in which its `saved` value supersedes the `replaced` state."""
    return [
        overwriting(key, old, decode(state).versions, Dot(writer, 1), now_ms)
        for key, old, state in zip(keys, replaced, saved, strict=True)
    ]


def _shape_of(state: bytes, now_ms: int, magic: bytes) -> Shape:
    at = _only_version_at(state)
    if not at or has_marks(state):
        return Shape.HARD
    _, _, kind, _, expiry_ms, _, _ = VERSION.unpack_from(state, at)
    if kind != Kind.VALUE or 0 < expiry_ms <= now_ms:
        return Shape.DEAD
    return Shape.HARD if magic and state.startswith(magic, at + VERSION.size) else Shape.LIVE


def _only_version_at(state: bytes) -> int:
    """Return the offset of a state's version, or 0 unless it has exactly one."""
    if len(state) < HEAD.size:
        return 0
    form, writers, beyond, versions = HEAD.unpack_from(state)
    at: int = HEAD.size + writers * WRITER.size + beyond * BEYOND.size
    return at if form == FORMAT and versions == 1 and at + VERSION.size <= len(state) else 0
