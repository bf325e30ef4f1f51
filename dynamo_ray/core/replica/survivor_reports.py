"""Builds a node's report when it merges a put without a context (rule overwrites).

Such a put replaces only what its minter held. A node that has seen more replies with its state, in
which the coordinator looks for survivors.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import compress

from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.versions.self_contained import is_droppable
from dynamo_ray.core.versions.survivors import has_seen_more
from dynamo_ray.core.versions.version import clock_of

Maps = Sequence[Mapping[bytes, bytes]]


def rows_to_report(maps: Maps, message: Merge, expired_ms: int) -> list[int]:
    """Return the rows whose minter lacked a write seen here. Call it before the merge."""
    rows = []
    for row in compress(range(len(message.keys)), message.overwrites):
        held = maps[message.partitions[row]].get(message.keys[row])
        # Owners drop an expired key at different moments, and nothing of it can be read.
        if held and has_seen_more(held, message.states[row]) and not is_droppable(held, expired_ms):
            rows.append(row)
    return rows


def reports_of(
    maps: Maps, message: Merge, rows: Sequence[int], room: int
) -> list[tuple[int, bytes]]:
    """Return `Merged.reports`: each row with its merged state, or beyond `room` bytes its clock."""
    reports = []
    for row in rows:
        state = maps[message.partitions[row]][message.keys[row]]
        reported = state if len(state) <= room else clock_of(state)
        reports.append((row, reported))
        room -= len(reported)
    return reports
