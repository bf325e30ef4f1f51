"""Functions on the idle entries of a key's clock: those whose writer has no version left.

An idle entry must stay for `times.grace_s` if a backup may hold one of its versions. A key in daily
use does not show since when an entry has been idle, so the entry gets a *date*. That is an extra
dot whose counter no writer reaches, which all releases preserve:

    bit 62 · the time in seconds (38 bits) · the number of the writer's dots (24 bits)

The number voids the date if the writer mints again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from dynamo_ray.core.versions.clock import WRITER_BYTES, Clock, Dot, clock
from dynamo_ray.core.versions.duplicate_puts import marks_of
from dynamo_ray.core.versions.version import State, decode, digest, encode

DATED = 1 << 62
COUNTS = 1 << 24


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


def entries_of(whole: Clock, writers: Collection[bytes]) -> Clock:
    """Return the part of a clock that belongs to `writers`, without dates."""
    vector = {writer: n for writer, n in whole.vector.items() if writer in writers}
    beyond = (dot for dot in whole.beyond if dot.writer in writers and dot.counter < DATED)
    return Clock(vector, frozenset(beyond))


def digest_of_writers(state: bytes, writers: Collection[bytes]) -> bytes:
    """Return a hash of these writers' entries and versions, which other writers do not change."""
    held = decode(state)
    versions = tuple(one for one in held.versions if one.dot.writer in writers)
    return digest(encode(State(entries_of(held.clock, writers), versions)))


def with_dates(state: bytes, writers: Collection[bytes], idle_s: int) -> bytes:
    """Return `state` with the entries of `writers` dated as idle since the time `idle_s`."""
    held = decode(state)
    kept = [dot for dot in held.clock.beyond if dot.writer not in writers or dot.counter < DATED]
    dates = [Dot(one, DATED + idle_s * COUNTS + _count(held.clock, one)) for one in writers]
    return encode(State(clock(held.clock.vector, kept + dates), held.versions))


def idle_since_ms(whole: Clock, writer: bytes) -> int:
    """Return the date of a writer's entry, or 0 if it has no valid one."""
    dates = [x.counter - DATED for x in whole.beyond if x.writer == writer and x.counter >= DATED]
    valid = (date // COUNTS for date in dates if date % COUNTS == _count(whole, writer))
    return max(valid, default=0) * 1000


def _count(whole: Clock, writer: bytes) -> int:
    entry = entries_of(whole, [writer])
    return (entry.vector.get(writer, 0) + len(entry.beyond)) % COUNTS


def _used_writers(state: State) -> set[bytes]:
    used = {version.dot.writer for version in state.versions}
    return used | marks_of({version.put_id for version in state.versions}, state.clock)
