"""Decides which expired siblings of a shared value must stay (rule lasting-removals).

One sibling may record the removal of an item that another still holds. If the first expired alone,
the item would be back. Only the items' ids are read here; crdt/encoding.py describes the rows.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection
from itertools import accumulate
from typing import NamedTuple

import msgpack

SHARED_MAGIC = b"\x00\xffshared\x00"  # the start of a shared value
KNOWN_FORMAT = SHARED_MAGIC + b"\x01"


class _Row(NamedTuple):
    bounds: list[int]  # the starts and ends of the ranges of ids seen
    held: set[int]


def still_needed(expired: Collection[bytes], live: Collection[bytes]) -> set[bytes]:
    """Return those `expired` payloads that remove an item from a sibling which stays."""
    staying = [rows for rows in map(_rows_of, live) if rows]
    if not staying:
        return set()
    others = {payload: _rows_of(payload) for payload in expired}
    while staying:
        holder = staying.pop()
        removers = [payload for payload, rows in others.items() if _removes(rows, holder)]
        staying += map(others.pop, removers)
    return set(expired) - others.keys()


def _removes(remover: dict[bytes, _Row], holder: dict[bytes, _Row]) -> bool:
    for writer in remover.keys() & holder.keys():
        bounds, held = remover[writer]
        if any(bisect_left(bounds, one + 1) % 2 for one in holder[writer].held - held):
            return True
    return False


def _rows_of(payload: bytes) -> dict[bytes, _Row]:
    """Return a sibling's rows by writer id. A reservation or a damaged value has none."""
    try:
        rows = msgpack.unpackb(memoryview(payload)[len(KNOWN_FORMAT) + 1 :], raw=True)
        return {
            writer: _Row(_sums(bounds), set(_sums(numbers)))
            for writer, _, bounds, numbers, _ in rows
        }
    except (ValueError, TypeError):
        return {}


def _sums(differences: list[int]) -> list[int]:
    return list(accumulate(differences, initial=0))[1:]  # the 0 refuses all but numbers
