"""Functions that find garbage in a key's state: tombstones, expired values, unused clock entries.

A clock entry is unused if none of its writer's versions is left. All this garbage must be kept as
long as an older copy of the key could reappear, or a merge would bring that copy's values back.
tombstones/collector.py sets the times at which it is due. native/table/garbage.c has the same
rules.
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import NamedTuple

from dynamo_ray.core.versions.clock import NODE_BYTES, WRITER_BYTES
from dynamo_ray.core.versions.duplicate_puts import has_marks, is_mark, visible_state
from dynamo_ray.core.versions.expiry import DELETED_MS
from dynamo_ray.core.versions.pruning import (
    IN_USE,
    idle_since_ms,
    idle_writers,
    last_put_back_ms,
    missing_writers,
    relies_on_clock,
    row_checksums,
)
from dynamo_ray.core.versions.self_contained import is_droppable, is_flagged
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
    decode,
)

_VALUE = bytes((Kind.VALUE,))
_KIND, _EXPIRY = slice(KIND_AT, WALL_AT), slice(EXPIRY_AT, EXPIRY_AT + len(NEVER))
FOR_EVER_MS = 1 << 62
SPARE_ENTRIES = 2
MAX_ENTRIES = 1000  # up to which writers are put back in a clock; a payload can name any number


class Due(NamedTuple):
    """The wall times up to which each kind of garbage may be removed."""

    expired_ms: int
    quiet_ms: int  # for the last change of a key that no backup contains
    grace_ms: int  # for the death or last change of any other key
    backups: bytes  # see `BackedUp.bounds`

    def may_be_backed_up(self, writer: bytes) -> bool:
        """Return whether a backup younger than `grace_s` may hold a value of this writer id."""
        # There is a bound for every node that the cluster has ever had.
        backups, node = self.backups, writer[:NODE_BYTES]
        starts = range(0, len(backups), WRITER_BYTES)
        at = WRITER_BYTES * bisect_left(starts, node, key=lambda x: backups[x : x + NODE_BYTES])
        bound = backups[at : at + WRITER_BYTES]
        return writer <= bound if bound.startswith(node) else not is_mark(writer)


class Fate(IntEnum):
    """The kind of garbage that a key holds. The order is that of the fields of Garbage."""

    DROPPABLE = 0  # it has expired, and needs no tombstone
    EXPIRED = 1  # it has an expired value to purge
    DEAD = 2  # it is due for joint removal
    LONG_CLOCK = 3  # it is live, and has several clock entries or versions
    KEPT = 4  # it is dead, but a backup may contain it


class Garbage(NamedTuple):
    """The keys of a slice of a partition, by their Fate. The kept ones are only counted."""

    droppable: list[bytes]
    expired: list[bytes]
    dead: list[bytes]
    long_clocks: list[bytes]
    kept: int


class Pruning(NamedTuple):
    """The idle entries to remove from a key's clock, or only to date (versions/pruning.py)."""

    writers: tuple[bytes, ...]
    only_dates: bool
    is_busy: bool  # the key may change meanwhile, so the nodes confirm only these entries


def garbage_in(states: Mapping[bytes, bytes], keys: Iterable[bytes], due: Due) -> Garbage:
    found: list[list[bytes]] = [[] for _ in Fate]
    for key in keys:
        if (state := states.get(key)) is not None and (fate := fate_of(state, due)) is not None:
            found[fate].append(key)
    return Garbage(found[0], found[1], found[2], found[3], len(found[Fate.KEPT]))


def fate_of(state: bytes, due: Due) -> Fate | None:
    if state[_KIND] == _VALUE and state.startswith(SIMPLE_HEAD):
        if not 0 < int.from_bytes(state[_EXPIRY], "big") <= max(DELETED_MS, due.expired_ms):
            return None  # most keys
    if is_droppable(state, due.expired_ms):
        return Fate.DROPPABLE
    held = decode(state)
    expiries = [one.expiry_ms for one in held.versions if one.kind == Kind.VALUE]
    if any(DELETED_MS < one <= due.expired_ms for one in expiries):
        return Fate.EXPIRED
    writers = {*held.clock.vector, *(dot.writer for dot in held.clock.beyond)}
    if is_live(state, DELETED_MS):
        return Fate.LONG_CLOCK if len(writers) > 1 or len(held.versions) > 1 else None
    expiry_ms = max((x.expiry_ms for x in held.versions if x.kind == Kind.PURGED), default=0)
    if expiry_ms and expiry_ms > due.expired_ms:  # purged by a wrong clock; others have the value
        return None
    if max(last_change_ms(held), expiry_ms) <= due.grace_ms:
        return Fate.DEAD
    if any(map(due.may_be_backed_up, writers)):
        return Fate.KEPT
    return Fate.DEAD if last_change_ms(held) <= due.quiet_ms else None


def pruning_of(state: State, due: Due) -> Pruning | None:
    """Return what to do with the idle entries of a live key's clock, if anything."""
    idle, changed_ms = idle_writers(state), last_change_ms(state)
    if idle and changed_ms <= due.grace_ms:
        return Pruning(idle, False, False)
    # A put whose context still has a pruned entry is not self-contained, which costs more.
    is_self_contained = all(x.expiry_ms and is_flagged(x.dot.writer) for x in state.versions)
    if is_self_contained and len(idle) <= SPARE_ENTRIES:
        return None
    if relies_on_clock(state):
        return _pruning_of_shared(state, [x for x in idle if not is_mark(x)], due.grace_ms)
    # A recent mark may be needed for an attempt of its put that is still on its way.
    is_busy, vector = changed_ms > due.quiet_ms, state.clock.vector
    recent = {x for x in idle if is_busy and is_mark(x) and vector.get(x, 0) > due.quiet_ms}
    dates = {x: idle_since_ms(state.clock, x) for x in idle if x not in recent}
    free = [x for x, at in dates.items() if 0 < at <= due.grace_ms or not due.may_be_backed_up(x)]
    if free:
        return Pruning(tuple(free), False, is_busy)
    undated = tuple(writer for writer, at in dates.items() if not at)
    return Pruning(undated, True, is_busy) if undated and len(dates) > 1 else None


def _pruning_of_shared(state: State, idle: list[bytes], grace_ms: int) -> Pruning | None:
    """Return the next step for the clock of a shared value in use (rule lasting-removals)."""
    if not idle or (rows := row_checksums(state)) is None:
        return None
    unused = [x for x in idle if rows.get(x) != IN_USE]
    if unused and (missing := missing_writers(state.clock, rows)):
        return Pruning(missing, True, True) if len(idle) + len(missing) <= MAX_ENTRIES else None
    # Even without backups the wait is needed, because a suspended client may hold an old copy.
    dates = {x: idle_since_ms(state.clock, x, rows.get(x, 0)) for x in unused}
    free = tuple(writer for writer, at in dates.items() if 0 < at <= grace_ms)
    # Such a client's context lacks the writers that were put back since, and a stand-in would
    # store its write with no other clock.
    if free and last_put_back_ms(state.clock) <= grace_ms:
        return Pruning(free, False, True)
    undated = tuple(writer for writer, at in dates.items() if not at)
    return Pruning(undated, True, True) if undated else None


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
