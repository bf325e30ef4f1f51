"""Finds the removed items whose bytes a CRDT's siblings still hold (rule erased-values).

A removal is a sibling of its own, so the item stays in an older sibling, and on the disks, until a
compaction. A concurrent compaction that has read the key earlier can even store it again.
"""

from collections.abc import Collection

from dynamo_ray.add_ons.crdt.logic.value import Entry, Value, merge
from dynamo_ray.core.versions.expiry import DELETED_MS
from dynamo_ray.core.versions.version import Kind, State


def leftovers(siblings: Collection[Value]) -> set[Entry]:
    """Return the entries that some sibling holds, although they were removed or replaced."""
    held = {entry for sibling in siblings for entry in sibling.entries()}
    return held.difference(merge(siblings).entries())


def has_record_of_delete(state: State) -> bool:
    """Return whether `delete_key` has left its record of the items that it removed."""
    return any(one.expiry_ms == DELETED_MS for one in state.versions)


def has_new_tombstone(before: State, after: State) -> bool:
    new = (one for one in after.versions if not before.clock.covers(one.dot))
    return any(one.kind == Kind.TOMBSTONE for one in new)
