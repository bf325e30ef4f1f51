"""Compaction: merges all siblings of a CRDT into one value that can replace them.

It also saves space by dropping duplicate elements, and metadata that no future merge can need.
"""

from collections.abc import Callable, Sequence

from dynamo_ray.add_ons.crdt.logic.header import is_reservation
from dynamo_ray.add_ons.crdt.logic.names import Name, block_of
from dynamo_ray.add_ons.crdt.logic.value import Entry, Kind, Value, having_seen, merge, removal
from dynamo_ray.core.versions.clock import NODE_BYTES, Clock
from dynamo_ray.core.versions.version import Kind as VersionKind
from dynamo_ray.core.versions.version import State

SPARE_REPEATS = 256  # repeated entries that are always kept


def compact(kind: Kind, state: State, decode: Callable[[bytes], Value]) -> Value:
    """Merge the siblings in `state` into one CRDT value.

    The caller must write the result with the causal context of `state`.
    """
    # The dot of a reservation must stay unseen: its entries may be on their way, or on a node that
    # is down, and a state that had seen their names would remove them. No other dot names an entry,
    # so seeing those is harmless, and it keeps the spans contiguous.
    versions = [version for version in state.versions if not is_reservation(version)]
    values = [decode(one.payload) for one in versions if one.kind == VersionKind.VALUE]
    unused = having_seen(kind, ((one.dot.writer, block_of(one.dot)) for one in versions))
    merged = merge([*values, unused])
    if repeats := _surplus_repeats(merged):
        merged = merge([merged, removal(kind, repeats)])
    in_clock = _writers_of(state.clock)
    forgotten = _forgettable(merged, values, in_clock)
    parts = {writer: part for writer, part in merged.parts.items() if writer not in forgotten}
    return Value(merged.kind, parts, in_clock.intersection(parts))


def _writers_of(clock: Clock) -> frozenset[bytes]:
    return frozenset(clock.vector).union(dot.writer for dot in clock.beyond)


def _forgettable(merged: Value, values: Sequence[Value], in_clock: frozenset[bytes]) -> set[bytes]:
    """Return the ids of the writers whose entries have all been permanently removed from a CRDT."""
    # The store prunes an idle key's clock only once all owners hold the same state, and no other
    # copy exists (rule bounded-clocks). If that has happened since a sibling was compacted, every
    # other copy includes that sibling's removals. Before it prunes a key in use, the store makes
    # sure that the clock has every writer whose removals are still needed (rule lasting-removals).
    # A pruned writer id mints no more (rule new-dots).
    return {
        writer
        for value in values
        if not value.clock_writers <= in_clock
        for writer, part in value.parts.items()
        if writer not in value.erased  # those removals are later than the sibling
        if writer not in in_clock and not part.entries and part == merged.parts[writer]
    }


def _surplus_repeats(value: Value) -> list[Name]:
    """Return the ids of redundant entries to drop from a CRDT, or [] if there are only a few.

    Adding an item again creates another entry, because additions are blind writes. For each item,
    the newest entry from each node is kept.
    """
    # A removal that saw the newer name, but not the older one, now removes both. That is harmless,
    # because the older addition began before that removal did. Names from different nodes have no
    # such order, so they all stay.
    count = sum(len(part.entries) for part in value.parts.values())
    if count <= SPARE_REPEATS or count <= 2 * len(set(value.entries())) + SPARE_REPEATS:
        return []
    newest: dict[tuple[bytes, Entry], Name] = {}
    older: list[Name] = []
    for name, entry in sorted(value.find(lambda _: True).items()):  # writer ids sort by age
        group = name[0][:NODE_BYTES], entry
        if group in newest:
            older.append(newest[group])
        newest[group] = name
    return older
