"""Survivors: versions that a put without a context has left, because its minter lacked them.

The other owners report their state of the key if they have seen more than the minter. From those
reports the coordinator decides whether the put must be made again, with a context that covers
them. See the rule overwrites in docs/internals/invariants.md, and specs/overwrite.pml.
"""

from collections.abc import Collection, Iterator

from dynamo_ray.core.versions.clock import Clock, Dot, is_later
from dynamo_ray.core.versions.duplicate_puts import hidden_puts, is_mark, replaced_puts
from dynamo_ray.core.versions.version import COUNTER_AT, State, clock_of, decode, is_simple


def has_seen_more(held: bytes, put: bytes) -> bool:
    """Return whether the state `held` has seen a write that the state `put` may have to replace."""
    if is_simple(held) and is_simple(put) and held[:COUNTER_AT] == put[:COUNTER_AT]:
        return False  # nearly every put: one writer has made both, and each covers its earlier ones
    sent, seen = decode(put), decode(clock_of(held)).clock
    own = [version.dot for version in sent.versions] if len(sent.versions) == 1 else []
    for dot in last_dots(seen):
        # An entry of the vector also stands for the writer's earlier dots.
        in_vector, counter = dot not in seen.beyond, sent.clock.vector.get(dot.writer, 0)
        if not _is_later(dot, own):
            if dot.counter > counter if in_vector else not sent.clock.covers(dot):
                return True
        elif in_vector and dot.writer == own[0].writer and counter < own[0].counter:
            return True
    return False


def has_survivor(state: bytes, put_id: bytes, dots: Collection[Dot]) -> bool:
    """Return whether `state` has a version that may be older than the put with these `dots`."""
    whole = decode(state)
    others = [version.dot for version in whole.versions if version.put_id != put_id]
    is_gone = len(others) == len(whole.versions) or put_id in hidden_puts(whole)
    if is_gone and len(others) == 1:
        return False  # that version has replaced the put
    return not all(_is_later(dot, dots) for dot in others)


def is_replaced(state: State, put_id: bytes) -> bool:
    """Return whether some write has replaced a version of a put that `state` has seen."""
    is_held = any(version.put_id == put_id for version in state.versions)
    return not is_held or put_id in replaced_puts(state.clock)


def last_dots(clock: Clock) -> Iterator[Dot]:
    """Yield each writer's last dot in the version vector, and the extra dots. Marks are no dots."""
    yield from (Dot(*entry) for entry in clock.vector.items() if not is_mark(entry[0]))
    yield from clock.beyond


def _is_later(dot: Dot, than: Collection[Dot]) -> bool:
    return any(is_later(dot, other) for other in than)
