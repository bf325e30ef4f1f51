"""Finds the removed items whose bytes a CRDT's siblings still hold (rule erased-values).

A removal is a sibling of its own, so the item stays in an older sibling, and on the disks, until a
compaction. A concurrent compaction that has read the key earlier can even store it again.
"""

from collections.abc import Collection

from dynamo_ray.add_ons.crdt.logic.value import Entry, Value, merge


def leftovers(siblings: Collection[Value]) -> set[Entry]:
    """Return the entries that some sibling holds, although they were removed or replaced."""
    held = {entry for sibling in siblings for entry in sibling.entries()}
    return held.difference(merge(siblings).entries())
