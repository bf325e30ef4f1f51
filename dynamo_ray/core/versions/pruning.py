"""Functions on the idle entries of a key's clock: those whose writer has no version left.

An idle entry must stay for `times.grace_s` if a backup may hold one of its versions. A key in daily
use does not show since when an entry has been idle, so the entry gets a *date*. That is an extra
dot whose counter no writer reaches, which all releases preserve:

    bit 62 · the time in seconds (38 bits) · the number of the writer's dots (24 bits)

The number voids the date if the writer mints again.

A shared value (add_ons/crdt/) has a row for each writer, with that writer's removed items. Once
the clock has lost any writer, clients drop all rows that have neither items nor a clock entry. So
the entry must stay until no copy of those items can arrive (rule lasting-removals):

- Confirmations and dates also cover the writer's rows. A date adds their checksum to its number.
- A writer that has a row but no entry is put back in the clock, with the counter
  bit 61 · the time in seconds.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from hashlib import blake2b
from zlib import crc32

from dynamo_ray.core.versions.clock import WRITER_BYTES, Clock, Dot, clock
from dynamo_ray.core.versions.duplicate_puts import is_mark, marked_puts, marks_of
from dynamo_ray.core.versions.shared_rows import (
    ARRAY_HEAD_SIZES,
    KNOWN_FORMAT,
    NUMBER_SIZES,
    ROW,
    SHARED_MAGIC,
)
from dynamo_ray.core.versions.version import State, decode, digest, encode

DATED = 1 << 62
PUT_BACK = 1 << 61
COUNTS = 1 << 24
_WAS_IN_CLOCK, _NO_ITEMS = 0xC3, b"\x90\x90"  # parts of a row in msgpack
IN_USE = -1  # in place of the checksum of rows that have items, or that await a compaction


def idle_writers(state: State) -> tuple[bytes, ...]:
    return tuple(sorted(_writers_of(state.clock) - _used_writers(state)))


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
    """Return a hash of these writers' entries, versions and rows, which most writes leave alone."""
    held = decode(state)
    entries = entries_of(held.clock, writers)
    versions = tuple(one for one in held.versions if one.dot.writer in writers)
    own = digest(encode(State(entries, versions)))
    if puts := marked_puts(entries):
        # An owner that has a duplicate still needs its marks.
        has_duplicate = any(one.put_id in puts for one in held.versions)
        own = blake2b(own + bytes([has_duplicate]), digest_size=len(own)).digest()
    if not relies_on_clock(held):
        return own
    if (rows := row_checksums(held)) is None:
        return digest(state)
    checksums = b"".join(b"%d." % rows.get(one, 0) for one in sorted(writers))
    missing = b"".join(missing_writers(held.clock, rows))
    return blake2b(own + checksums + missing, digest_size=len(own)).digest()


def with_dates(state: bytes, writers: Collection[bytes], idle_s: int) -> bytes:
    """Return `state` with the entries of `writers` dated as idle since the time `idle_s`.

    One of the `missing_writers` is put back in the clock instead.
    """
    held = decode(state)
    rows = row_checksums(held) or {}
    missing = missing_writers(held.clock, rows)
    kept = [dot for dot in held.clock.beyond if dot.writer not in writers or dot.counter < DATED]
    dates = [
        Dot(one, DATED + idle_s * COUNTS + _count(held.clock, one, rows.get(one, 0)))
        if one not in missing
        else Dot(one, PUT_BACK + idle_s)
        for one in writers
    ]
    return encode(State(clock(held.clock.vector, kept + dates), held.versions))


def idle_since_ms(whole: Clock, writer: bytes, checksum: int = 0) -> int:
    """Return the date of a writer's entry, or 0 if it has no valid one."""
    dates = [x.counter - DATED for x in whole.beyond if x.writer == writer and x.counter >= DATED]
    valid = (date // COUNTS for date in dates if date % COUNTS == _count(whole, writer, checksum))
    return max(valid, default=0) * 1000


def last_put_back_ms(whole: Clock) -> int:
    """Return the last time at which a writer was put back in a clock, or 0."""
    times_s = (x.counter - PUT_BACK for x in whole.beyond if PUT_BACK <= x.counter < DATED)
    return max(times_s, default=0) * 1000


def relies_on_clock(state: State) -> bool:
    return any(one.payload.startswith(SHARED_MAGIC) for one in state.versions)


def row_checksums(state: State) -> dict[bytes, int] | None:
    """Return a checksum of each writer's rows in the siblings of a shared value, or IN_USE.

    Return None if a sibling has a later format.
    """
    rows: dict[bytes, set[int]] = {}
    for one in state.versions:
        if one.payload.startswith(KNOWN_FORMAT):
            for writer, checksum in _rows_in(one.payload):
                rows.setdefault(writer, set()).add(checksum)
        elif one.payload.startswith(SHARED_MAGIC):
            return None
    return {writer: IN_USE if IN_USE in some else sum(some) for writer, some in rows.items()}


def missing_writers(whole: Clock, rows: Mapping[bytes, int]) -> tuple[bytes, ...]:
    """Return the writers whose rows are in use, but have no clock entry to protect them."""
    in_use = {writer for writer, checksum in rows.items() if checksum == IN_USE}
    return tuple(sorted(in_use - _writers_of(whole)))


def _rows_in(payload: bytes) -> Iterator[tuple[bytes, int]]:
    """Yield the writer and the checksum of each row in one sibling of a shared value."""
    # Decoding all items would stall the node, so this searches for the rows. It misses none, and an
    # item that looks like a row can only keep entries in the clock for longer.
    at = -1
    while (at := payload.find(ROW, at + 1)) >= 0:
        rest = at + len(ROW) + WRITER_BYTES
        writer, end = payload[at + len(ROW) : rest], payload.find(ROW, rest)
        if rest < len(payload) and not is_mark(writer):
            yield writer, _checksum(payload[rest : end if end >= 0 else None])


def _checksum(rest: bytes) -> int:
    """Return the checksum of a row, or IN_USE, from the bytes that follow its writer id."""
    if len(rest) < 2 or rest[0] != _WAS_IN_CLOCK:
        return IN_USE
    at = 1 + ARRAY_HEAD_SIZES.get(rest[1], 1)
    while at < len(rest) and rest[at] in NUMBER_SIZES:
        at += NUMBER_SIZES[rest[at]]
    return crc32(rest[:at]) if rest.startswith(_NO_ITEMS, at) else IN_USE


def _writers_of(whole: Clock) -> set[bytes]:
    return {*whole.vector, *(dot.writer for dot in whole.beyond)}


def _count(whole: Clock, writer: bytes, checksum: int) -> int:
    entry = entries_of(whole, [writer])
    return (entry.vector.get(writer, 0) + len(entry.beyond) + checksum) % COUNTS


def _used_writers(state: State) -> set[bytes]:
    used = {version.dot.writer for version in state.versions}
    return used | marks_of({version.put_id for version in state.versions}, state.clock)
