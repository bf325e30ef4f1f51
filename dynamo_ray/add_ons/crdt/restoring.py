"""Compares and rewrites CRDTs (shared sets, dicts and flags) when a backup is restored."""

from collections.abc import Hashable, Sequence
from typing import NamedTuple

from dynamo_ray.add_ons.crdt.encoding import decode, encode
from dynamo_ray.add_ons.crdt.logic.compaction import compact
from dynamo_ray.add_ons.crdt.logic.header import is_shared
from dynamo_ray.add_ons.crdt.logic.restoring import reset
from dynamo_ray.add_ons.crdt.logic.value import Value, merge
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
