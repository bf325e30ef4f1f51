"""Decides which expired siblings of a shared value must stay (rule lasting-removals).

One sibling may record the removal of an item that another still holds. If the first expired alone,
the item would be back. Only the items' ids are read here; add_ons/crdt/encoding.py has the format.
"""

from bisect import bisect_left
from collections.abc import Collection
from typing import NamedTuple

from dynamo_ray.core.versions.clock import WRITER_BYTES

SHARED_MAGIC = b"\x00\xffshared\x00"  # the start of a shared value
KNOWN_FORMAT = SHARED_MAGIC + b"\x01"
# The parts of a row in msgpack. Sizes are looked up by the first byte.
ROW = b"\x95\xc4" + bytes((WRITER_BYTES,))
ARRAY_HEAD_SIZES = {0xDC: 3, 0xDD: 5}
NUMBER_SIZES = dict.fromkeys(range(0x80), 1) | {0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9}


class _Row(NamedTuple):
    writer: bytes
    bounds: list[int]  # the starts and ends of the ranges of ids seen
    held: list[int]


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


def _removes(remover: list[_Row], holder: list[_Row]) -> bool:
    ordered = sorted((row.writer, number) for row in holder for number in row.held)
    items = set(ordered)
    for writer, bounds, held in remover:
        places = [bisect_left(ordered, (writer, bound)) for bound in bounds]
        seen = sum(places[1::2]) - sum(places[::2])
        if seen > sum((writer, number) in items for number in held):
            return True
    return False


def _rows_of(payload: bytes) -> list[_Row]:
    """Search a sibling for its rows. An item that looks like one can only keep siblings longer."""
    rows, at = [], 0
    while (at := payload.find(ROW, at)) >= 0:
        at += len(ROW)
        bounds, end = _sums_at(payload, at + WRITER_BYTES + 1)
        held, end = _sums_at(payload, end)
        rows.append(_Row(payload[at : at + WRITER_BYTES], bounds, held))
        at = max(at, end - 4 * WRITER_BYTES)  # such an item may overlap the next row
    return rows


def _sums_at(payload: bytes, at: int) -> tuple[list[int], int]:
    """Return the running totals of the array of numbers at the offset `at`, and its end."""
    sums, total, end = [], 0, len(payload)
    at += ARRAY_HEAD_SIZES.get(payload[at], 1) if at < end else 0
    while at < end and (size := NUMBER_SIZES.get(payload[at])):  # another array follows
        total += payload[at] if size == 1 else int.from_bytes(payload[at + 1 : at + size])
        sums.append(total)
        at += size
    return sums, at
