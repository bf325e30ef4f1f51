"""Deduplicates retried puts, so that a put that two nodes applied acts as one write.

A put that is retried at a second replica can get two versions with the same put id. When a client
overwrites one of them, a marker in the key's clock records this, and reads hide the other. See the
rule one-event in docs/internals/invariants.md.

Each put replaces only puts that are earlier by a fixed order, so whatever has replaced a hidden put
has a successor that stays visible. Before release 0.12 that did not hold for puts without a
context, which could replace each other in a circle. A merge hides such a stored put only if it is
sure of a successor, and otherwise shows the duplicates (`with_doubtful_shown`).
"""

# There are three kinds of mark:
#
#     seen        The put may have been minted more than once.
#     replaced    One of the put's versions was overwritten, so reads hide the others.
#     shown       Cancels "replaced", where puts may each have overwritten a version of another.
#
# A hidden version stays in the state until a write that has seen its put overwrites it. Once all
# copies of a key are equal, the nodes keep only the hashes of the hidden values.

from collections.abc import Collection, Iterable
from enum import IntEnum
from functools import reduce

from dynamo_ray.core.versions.clock import NODE_BYTES, WRITER_BYTES, Clock, Dot, is_later
from dynamo_ray.core.versions.version import (
    WRITER_AT,
    Kind,
    State,
    Version,
    clock_of,
    decode,
    decode_clock,
    encode,
    encode_clock,
    hide_expired,
    hide_puts,
    put_ids_of,
)

# A mark is encoded as an entry of the version vector, so that older releases preserve it:
#
#     writer id     8 zero bytes · stored put id (16) · 6 bytes of a `Seen`, of 255 (replaced) or of
#                   254 (shown)
#     counter       the timestamp of the put id or of the version in ms, or 1 if it is unknown
#
# A mark is never used as the dot of a version. If it were, and a replaced put were minted again,
# the clock would already cover the new version.
MARK = bytes(NODE_BYTES)  # no node has this id
TIME_BYTES = 6
# The limit per clock on marks whose put has no version left. It is needed because
# tombstones/collector.py removes no marks while a node is down, and none from a shared value in
# use.
MAX_IDLE_MARKS = 64
_PUT_ID = slice(NODE_BYTES, NODE_BYTES + 16)
_ENDING_BYTES = WRITER_BYTES - _PUT_ID.stop
_REPLACED = b"\xff" * _ENDING_BYTES
_SHOWN = b"\xfe" * _ENDING_BYTES
# Stored put ids may lack a timestamp. A time outside this range is treated as very old.
_TIMES = range(1_600_000_000_000, 4_000_000_000_000)


class Seen(IntEnum):
    """The kinds of "seen" mark. Only WITH_CONTEXT is written; stored keys may have the others."""

    WITHOUT_CONTEXT = 0
    WITH_CONTEXT = 1
    SPARING = 2  # it has no context, but its versions that are dated as if it had replaced nothing
    SECOND = 3  # it has no context, and has a second put
    READ = 4  # it has no context, and a read has shown it; once stored, a write had that context

    @property
    def ending(self) -> bytes:
        return bytes([self]) * _ENDING_BYTES


def mark_of(put_id: bytes, stored_id: bytes) -> Dot:
    """Return a marker that says that a retry may have stored a put twice.

    The marker has the form of a vector clock entry, so that it can be kept in the key's clock:
    - In place of a node id, it holds `stored_id`, the put's id as stored on the replicas.
    - In place of a counter, it holds the timestamp from `put_id`, the id that the client sent.
    """
    time_ms = int.from_bytes(put_id[:TIME_BYTES], "big")
    return Dot(MARK + stored_id + Seen.WITH_CONTEXT.ending, time_ms if time_ms in _TIMES else 1)


def is_mark(writer: bytes) -> bool:
    return writer.startswith(MARK)


def marked_puts(clock: Clock) -> set[bytes]:
    return {writer[_PUT_ID] for writer in clock.vector if is_mark(writer)}


def marks_of(puts: Collection[bytes], clock: Clock) -> set[bytes]:
    return {writer for writer in clock.vector if is_mark(writer) and writer[_PUT_ID] in puts}


def without_marks(clock: Clock) -> Clock:
    return Clock({one: n for one, n in clock.vector.items() if not is_mark(one)}, clock.beyond)


def has_marks(state: bytes) -> bool:
    # Marks sort before all real writers, so checking the first writer is enough.
    return state.startswith(MARK, WRITER_AT)


def mark_in(state: bytes, stored_id: bytes) -> Dot | None:
    if not has_marks(state):
        return None
    vector = decode(clock_of(state)).clock.vector
    found = [writer for writer in vector if writer.startswith(MARK + stored_id)]
    return Dot(found[0], vector[found[0]]) if found else None


def has_mark_like(state: bytes, mark: Dot) -> bool:
    """Return whether `state` has any marker of the put that `mark` is for."""
    return mark_in(state, mark.writer[_PUT_ID]) is not None


def replaced_puts(clock: Clock) -> set[bytes]:
    return _puts_with(_REPLACED, clock)


def puts_seen(kind: Seen, clock: Clock) -> set[bytes]:
    return _puts_with(kind.ending, clock)


def shown_puts(clock: Clock) -> set[bytes]:
    """Return the ids of the retried puts that reads must not hide as duplicates.

    These ids are stored as dummy entries in the key's vector clock, `clock`.
    """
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
    """Return the ids of the puts whose versions in `state` are outdated duplicates.

    A retried put can be applied twice, which gives it two versions. Once a later write has replaced
    one of them, the other is outdated too, and reads must not return it.
    """
    replaced = replaced_puts(state.clock)
    if not replaced:
        return replaced
    held = {version.put_id for version in state.versions}
    return set() if held <= replaced else held & replaced - shown_puts(state.clock)


def has_hidden_more(merged: bytes, *sides: bytes) -> bool:
    """Return whether the merge of `sides` has found a put replaced, which none of them says."""
    if not has_marks(merged) or _REPLACED not in clock_of(merged):
        return False
    known, found = set[bytes](), replaced_puts(decode(clock_of(merged)).clock)
    return not found <= known.union(*(replaced_puts(decode(clock_of(x)).clock) for x in sides))


def with_outdated_covered(context: bytes, state: bytes) -> bytes:
    """Return a put's `context`, extended by the hidden duplicates of puts that it has seen.

    A writer that only passes on the contexts of its own puts never reads those versions, so they
    would pile up until the key has too many siblings.
    """
    if not has_marks(state) or not has_marks(context):
        return context
    held, seen = decode(state), decode_clock(context)
    outdated = hidden_puts(held) & puts_seen(Seen.WITH_CONTEXT, seen)
    dots = [version.dot for version in held.versions if version.put_id in outdated]
    return encode_clock(reduce(Clock.with_dot, dots, seen)) if dots else context


def with_doubtful_shown(merged: bytes, sides: Iterable[bytes]) -> bytes:
    """Return `merged`, the merge of the two `sides`, with no put hidden that may still be live."""
    # In each side, every put that is not visible has a successor that is. If all visible puts of
    # one side have such a successor in the merge, so has whatever the other side loses. Otherwise
    # puts may have replaced each other in a circle. Only a put without a context can close one,
    # because its versions may each replace something else.
    if _REPLACED not in clock_of(merged):
        return merged
    state = decode(merged)
    hidden = hidden_puts(state) - puts_seen(Seen.WITH_CONTEXT, state.clock)
    sparing = puts_seen(Seen.SPARING, state.clock)  # their versions with odd dates replaced nothing
    doubtful = [
        version
        for version in state.versions
        if version.put_id in hidden and not (version.put_id in sparing and version.wall_ms % 2)
    ]
    puts = {version.put_id for version in doubtful}
    if not puts or cannot_close_circle(puts, state.clock):
        return merged
    if any(_has_successors(decode(side), state, doubtful) for side in sides):
        return merged
    shown = _shown_marks(puts, state.clock)
    return encode(State(Clock({**state.clock.vector, **shown}, state.clock.beyond), state.versions))


def cannot_close_circle(puts: set[bytes], clock: Clock) -> bool:
    """Return whether no version of the replaced `puts` can have replaced a successor of theirs."""
    puts = puts - puts_seen(Seen.WITH_CONTEXT, clock)
    # A second put spares whatever has replaced a version that its coordinator knew of.
    resent = puts_seen(Seen.WITHOUT_CONTEXT, clock) | puts_seen(Seen.SPARING, clock)
    sparing = puts_seen(Seen.READ, clock) | (puts_seen(Seen.SECOND, clock) - resent)
    return len(puts) <= 1 and puts <= sparing


def _has_successors(side: State, merged: State, hidden: Iterable[Version]) -> bool:
    """Return whether each visible put of `side` stays, or is replaced by no `hidden` version."""
    kept = {version.dot for version in merged.versions}
    # A version that the side has seen has replaced nothing that is still there.
    new = [version.dot for version in hidden if not side.clock.covers(version.dot)]
    replaced = {
        version.put_id
        for version in side.versions
        if version.dot not in kept and all(is_later(version.dot, dot) for dot in new)
    }
    return _visible_puts(side) <= _visible_puts(merged) | replaced


def _visible_puts(state: State) -> set[bytes]:
    return {version.put_id for version in state.versions} - hidden_puts(state)


def _shown_marks(puts: Iterable[bytes], clock: Clock) -> dict[bytes, int]:
    return {MARK + put + _SHOWN: clock.vector[MARK + put + _REPLACED] for put in puts}


def visible_state(state: bytes, now_ms: int) -> bytes:
    """Return a key's `state` with each value that clients must not see replaced by its hash.

    Clients must not see expired values, or leftover duplicates of a put that has been overwritten.
    The hashes let replicas still be compared. `now_ms` is the wall time.
    """
    return hide_expired(without_hidden_values(state) if has_marks(state) else state, now_ms)


def without_hidden_values(state: bytes) -> bytes:
    """Return `state` with the values of its hidden duplicates replaced by their hashes."""
    hidden = has_marks(state) and hidden_puts(decode(state))
    return hide_puts(state, hidden) if hidden else state


def has_hidden_values(state: bytes) -> bool:
    return has_marks(state) and without_hidden_values(state) != state


def value_versions(state: bytes) -> list[Version]:
    """Return the versions in `state` that hold a value, with only the latest one of each put."""
    versions = decode(state).versions
    if len(versions) == 1 and versions[0].kind == Kind.VALUE:
        return [*versions]
    latest: dict[tuple[bytes, bytes], Version] = {}
    for one in versions:
        if one.kind == Kind.VALUE:
            put = one.put_id, one.payload
            if one.wall_ms >= latest.get(put, one).wall_ms:
                latest[put] = one
    return list(latest.values())


def has_siblings(state: bytes) -> bool:
    """Return whether `state` has values of several puts, expired or not, that no put replaced."""
    return len(value_versions(visible_state(state, now_ms=0))) > 1


def with_mark(state: bytes, mark: Dot) -> bytes:
    before = decode(state)
    vector = {**before.clock.vector, mark.writer: mark.counter}
    return encode(State(Clock(vector, before.clock.beyond), before.versions))


def normalize_marks(state: bytes) -> bytes:
    """Return a key's merged `state` with its deduplication markers cleaned up.

    A marker is a dummy vector clock entry that holds the id of a retried put. Of the markers whose
    put is no longer stored, the newest MAX_IDLE_MARKS are kept.

    Markers can make reads hide a version. If they would hide every version, they are overridden,
    so that the key does not appear empty.
    """
    before = decode(clock_of(state))  # decoding many siblings is slow, and seldom needed
    held = set(put_ids_of(state))
    vector = dict(before.clock.vector)
    if held and held <= replaced_puts(before.clock):
        vector |= _shown_marks(held, before.clock)
    idle = [one for one in vector if is_mark(one) and one[_PUT_ID] not in held]
    if (excess := len(idle) - MAX_IDLE_MARKS) > 0:
        idle.sort(key=lambda one: (vector[one], one))
        for one in idle[:excess]:
            del vector[one]
    if vector == before.clock.vector:
        return state
    return encode(State(Clock(vector, before.clock.beyond), decode(state).versions))
