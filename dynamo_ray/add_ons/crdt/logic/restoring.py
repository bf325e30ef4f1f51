"""Builds the CRDT state that resets a shared set, dict or flag to its contents in a backup.

The backup's entries get new ids, because their old ids may be recorded as removed. All current
entries are recorded as removed, so that merging with an old copy cannot bring them back.
"""

from collections.abc import Sequence

from dynamo_ray.add_ons.crdt.logic.names import BLOCK
from dynamo_ray.add_ons.crdt.logic.value import Entry, Kind, Part, Value
from dynamo_ray.core.versions.clock import Dot


def reset(current: Value, kind: Kind, entries: Sequence[Entry], writer: bytes) -> tuple[Value, Dot]:
    """Build a CRDT state that replaces the contents of `current` with `entries`.

    Returns the state and its version id. `writer` must be a writer id that the key has never used.
    """
    parts = {one: Part(part.seen) for one, part in current.parts.items()}
    dot = Dot(writer, 2 + len(entries) // BLOCK)
    # The entries' ids derive from `writer`, so they are unique only if `writer` is new.
    parts[writer] = Part(((BLOCK, dot.counter * BLOCK),), dict(enumerate(entries, BLOCK)))
    return Value(kind, parts, current.clock_writers | {writer}), dot
