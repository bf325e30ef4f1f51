"""The result of minting each key of a message, and the limits on siblings that can refuse a key."""

from collections.abc import Sequence
from typing import NamedTuple

from dynamo_ray.core.messages.messages import Code, Minted
from dynamo_ray.core.settings import Limits
from dynamo_ray.core.versions.duplicate_puts import marked_puts, replaced_puts
from dynamo_ray.core.versions.state_editing import writer_table
from dynamo_ray.core.versions.version import (
    BEYOND,
    EMPTY_CLOCK,
    PUT_ID,
    SIMPLE_HEAD,
    VERSION,
    MalformedStateError,
    clock_of,
    decode,
    decode_clock,
    siblings,
    version_offsets,
)


class MintedRow(NamedTuple):
    """The result of minting one key. Unless the code is OK, the other fields are None."""

    code: int
    state: bytes | None = None  # for the other owners: the delta, or after a retry the whole state
    context: bytes | None = None  # for the client's next put


UNKNOWN = MintedRow(int(Code.UNKNOWN))
TOO_MANY_SIBLINGS = MintedRow(Code.TOO_MANY_SIBLINGS)
INVALID_CONTEXT = MintedRow(Code.INVALID_CONTEXT)
OVERLOADED = MintedRow(Code.OVERLOADED)
SENT_BEFORE = MintedRow(Code.OK, b"", EMPTY_CLOCK)


def with_few_rivals(keys: Sequence[bytes], rows: list[MintedRow], room: int) -> list[MintedRow]:
    """Return `rows` with about `room` bytes at most in the states of the overtaken puts.

    A rival can be far larger than the puts that it has overtaken. Beyond the room, a put relies on
    an earlier row with the same state, or is refused, which it can be because it changed nothing.
    """
    sent: set[tuple[bytes, bytes]] = set()
    for at, (_, state, context) in enumerate(rows):
        if state is None or context != EMPTY_CLOCK:
            continue
        if room >= 0:
            room -= len(state)
            sent.add((keys[at], state))
        else:
            rows[at] = SENT_BEFORE if (keys[at], state) in sent else OVERLOADED
    return rows


def minted_reply(rows: Sequence[MintedRow]) -> Minted:
    """Return the reply with these results, without the columns that its receiver can derive."""
    codes = [row.code for row in rows]
    states = [row.state for row in rows]
    contexts = [None if state and own == clock_of(state) else own for _, state, own in rows]
    return Minted(states, contexts if any(contexts) else (), codes if any(codes) else ())


def has_too_many_siblings(held: bytes | None, state: bytes, limits: Limits) -> bool:
    """Return whether a put that turns `held` into `state` grows the siblings beyond a limit.

    Merges ignore the limits, so `held` may exceed them already. A put may then leave it as large.
    """
    if state.startswith(SIMPLE_HEAD) or (count := siblings(state)) == 1:
        return False
    is_large = len(state) > max(limits.sibling_bytes, len(held or b""))
    return is_large or count > max(limits.siblings, siblings(held) if held else 0)


def lacks_room(held: bytes, value: bytes | None, limits: Limits) -> bool:
    """Return True if one more sibling would exceed a limit, whatever becomes of the clock."""
    count = siblings(held)
    size = len(held) - len(clock_of(held)) + VERSION.size + len(value or b"")
    return count >= limits.siblings or (count > 0 and size > max(limits.sibling_bytes, len(held)))


class FullKey:
    """An index of the `state` of a key at a limit, which tells without a merge what a put would do.

    Writers may keep sending puts that the key must refuse, and all other keys wait meanwhile.
    """

    def __init__(self, state: bytes) -> None:
        self.state = state
        clock = decode(clock_of(state)).clock
        writers = writer_table(clock)
        self._put_ids = marked_puts(clock)  # of the marks and the versions
        self._replaced = replaced_puts(clock)  # the puts whose versions may be hidden
        self._counters: dict[bytes, list[int]] = {}  # of each writer's versions, rising
        for at in version_offsets(state)[:-1]:
            index, counter = BEYOND.unpack_from(state, at)
            self._counters.setdefault(writers[index], []).append(counter)
            self._put_ids.add(state[at + PUT_ID.start : at + PUT_ID.stop])

    def only_adds(self, stored_id: bytes, context: bytes) -> bool:
        """Return True if a put is new to the state, and replaces nothing. False proves nothing."""
        try:
            seen = decode_clock(context)
        except MalformedStateError:
            return False
        if stored_id in self._put_ids or not self._replaced.isdisjoint(marked_puts(seen)):
            return False
        if any(dot.counter in self._counters.get(dot.writer, ()) for dot in seen.beyond):
            return False
        return all(seen.vector.get(one, 0) < held[0] for one, held in self._counters.items())
