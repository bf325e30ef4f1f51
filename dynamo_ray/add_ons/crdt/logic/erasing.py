"""Finds the removed items whose bytes a CRDT's siblings still hold (rule erased-values).

A removal is a sibling of its own, so the item stays in an older sibling, and on the disks, until a
compaction. A concurrent compaction that has read the key earlier can even store it again.
"""

from collections.abc import Collection, Iterable
from typing import Any

from dynamo_ray.add_ons.crdt.logic.value import Entry, Value, merge


def to_erase(removed: Iterable[Entry], kept: Iterable[Entry]) -> set[Entry]:
    """Return the `removed` entries that are neither `kept` nor replaced by a kept assignment."""
    if not (gone := set(removed)):
        return gone
    live = set(kept)
    fields = set(map(_assigned_field, live)) - {None}
    return {entry for entry in gone - live if _assigned_field(entry) not in fields}


def leftovers(siblings: Collection[Value]) -> set[Entry]:
    """Return the entries that some sibling holds, although they must be erased."""
    merged = merge(siblings)
    removed = (
        part.entries[number]
        for sibling in siblings
        for writer, part in sibling.parts.items()
        for number in part.entries.keys() - merged.parts[writer].entries.keys()
    )
    return to_erase(removed, merged.entries())


def _assigned_field(entry: Any) -> str | None:
    return entry[0] if type(entry) is tuple and len(entry) == 3 else None
