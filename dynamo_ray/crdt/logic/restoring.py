"""Builds the CRDT state that resets a shared set, dict or flag to its contents in a backup.

The backup's entries get new ids, because earlier removals may cover the old ids. The state's causal
context covers all current entries, so a late copy or compaction cannot bring those back.
"""

from __future__ import annotations

from collections.abc import Sequence

from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.crdt.logic.names import BLOCK
from dynamo_ray.crdt.logic.value import Entry, Kind, Part, Value


def reset(current: Value, kind: Kind, entries: Sequence[Entry], writer: bytes) -> tuple[Value, Dot]:
    """Return a CRDT state that replaces `current` with `entries`, and the dot to store it under.

    `writer` must be a writer id that is new to this key, as the entries' ids are derived from it.
    """
    parts = {one: Part(part.seen) for one, part in current.parts.items()}
    dot = Dot(writer, 2 + len(entries) // BLOCK)
    parts[writer] = Part(((BLOCK, dot.counter * BLOCK),), dict(enumerate(entries, BLOCK)))
    return Value(kind, parts, current.clock_writers | {writer}), dot
