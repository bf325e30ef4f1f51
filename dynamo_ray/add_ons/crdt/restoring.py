"""Compares and rewrites CRDTs (shared sets, dicts and flags) when a backup is restored."""

from bisect import bisect_left
from collections.abc import Hashable, Iterator, Sequence
from typing import NamedTuple

from dynamo_ray.add_ons.crdt.encoding import decode, encode
from dynamo_ray.add_ons.crdt.logic.compaction import compact
from dynamo_ray.add_ons.crdt.logic.header import is_shared
from dynamo_ray.add_ons.crdt.logic.names import Span
from dynamo_ray.add_ons.crdt.logic.restoring import reset
from dynamo_ray.add_ons.crdt.logic.value import Part, Value, having_seen, merge
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.version import State, Version
from dynamo_ray.errors import WrongTypeError


class SavedValue(NamedTuple):
    value: Value

    @property
    def identity(self) -> Hashable:
        return frozenset(self.value.entries())

    @property
    def size(self) -> int:
        return len(encode(self.value))

    def replacing(self, state: State, writer: bytes) -> tuple[bytes, Dot]:
        kind, entries = self.value.kind, list(dict.fromkeys(self.value.entries()))
        readable = tuple(one for one in state.versions if saved_value([one]) is not None)
        current = compact(kind, State(state.clock, readable), decode)
        value, dot = reset(current, kind, entries, writer)
        return encode(value), dot


def saved_value(versions: Sequence[Version]) -> SavedValue | None:
    """Merge a key's versions into one CRDT. Return None unless every version is a valid CRDT."""
    if not versions or not all(is_shared(one.payload) for one in versions):
        return None
    try:
        return SavedValue(merge(decode(one.payload) for one in versions))
    except WrongTypeError:
        return None


def removals_of(versions: Sequence[Version]) -> bytes | None:
    """Return a sibling that removes what these siblings of a CRDT remove, and holds no item.

    Returns None if they are no valid CRDT.
    """
    if (saved := saved_value(versions)) is None:
        return None
    parts = saved.value.parts.items()
    removed = ((writer, span) for writer, part in parts for span in _removed_spans(part))
    return encode(having_seen(saved.value.kind, removed))


def _removed_spans(part: Part) -> Iterator[Span]:
    # A live sibling may hold the same items, so their ids must not count as removed.
    held = sorted(part.entries)
    for start, end in part.seen:
        within = held[bisect_left(held, start) : bisect_left(held, end)]
        spans = zip([start, *(number + 1 for number in within)], [*within, end], strict=True)
        yield from (span for span in spans if span[0] < span[1])
