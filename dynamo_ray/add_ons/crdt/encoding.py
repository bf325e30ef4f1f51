"""Serializes a CRDT (set, dict or flag) as a header (crdt/logic/header.py) and a msgpack body.

Each element of a CRDT has a unique id: (writer id, sequence number). The body has one row per
writer, sorted by writer id. A row holds:

1. The writer id.
2. Whether the key's vector clock listed the writer when this value was built. With this flag,
   crdt/logic/compaction.py decides when rows can be garbage-collected. It is 0 or 1 instead of a
   boolean if a node has erased removed elements from the row (crdt/erasing.py).
3. The ranges of sequence numbers seen so far, as sorted, delta-encoded bounds.
4. The sequence numbers of the current elements, sorted and delta-encoded.
5. Those elements, in the same order.

Storage nodes read the rows too, to decide which clock entries and expired siblings must stay
(core/versions/pruning.py and shared_rows.py).
"""

from collections.abc import Sequence
from itertools import accumulate, chain
from operator import sub
from typing import Any

import msgpack

from dynamo_ray.add_ons.crdt.logic.entries import are_valid
from dynamo_ray.add_ons.crdt.logic.header import (
    BODY_AT,
    FORMAT,
    FORMAT_AT,
    KIND_AT,
    header,
    is_shared,
)
from dynamo_ray.add_ons.crdt.logic.value import Kind, Part, Value
from dynamo_ray.errors import WrongTypeError

DAMAGED = (
    "the key's shared value is damaged; restore it from a backup, or call delete_key() on the"
    " shared object"
)


def encode(value: Value) -> bytes:
    rows = []
    for writer, part in sorted(value.parts.items()):
        numbers = sorted(part.entries)
        bounds = _differences(list(chain.from_iterable(part.seen)))
        entries = list(map(part.entries.__getitem__, numbers))
        in_clock = writer in value.clock_writers
        flag = int(in_clock) if writer in value.erased else in_clock
        rows.append([writer, flag, bounds, _differences(numbers), entries])
    return header(value.kind) + bytes(msgpack.packb(rows))


def decode(payload: bytes) -> Value:
    """Decode a CRDT set, dict or flag. Raises WrongTypeError for any other payload."""
    if not is_shared(payload):
        raise WrongTypeError(
            f"the key holds the plain value {payload[:30]!r}, not a shared set, dict or flag; use"
            " another key, or call delete_key() on the shared object to discard all that it holds"
        )
    try:
        if payload[FORMAT_AT] == FORMAT:
            return _decode(payload)
    except ValueError, TypeError, IndexError:
        raise WrongTypeError(DAMAGED) from None
    raise WrongTypeError(
        f"the key's shared value has format {payload[FORMAT_AT]}; upgrade dynamo_ray to read it"
    )


def _decode(payload: bytes) -> Value:
    body = memoryview(payload)[BODY_AT:]
    parts, clock_writers = {}, []
    rows = msgpack.unpackb(body, use_list=False) if body else ()
    if type(rows) is not tuple or not all(_is_valid(*row) for row in rows):
        raise ValueError
    for writer, in_clock, bounds, numbers, entries in rows:
        ends = accumulate(bounds)
        seen = tuple(zip(ends, ends, strict=True))
        parts[writer] = Part(seen, dict(zip(accumulate(numbers), entries, strict=True)))
        if in_clock:
            clock_writers.append(writer)
    erased = frozenset(writer for writer, flag, *_ in rows if type(flag) is int)
    return Value(Kind(payload[KIND_AT]), parts, frozenset(clock_writers), erased)


def _is_valid(writer: Any, in_clock: Any, bounds: Any, numbers: Any, entries: Any) -> bool:
    return (
        tuple(map(type, (writer, bounds, numbers, entries))) == (bytes, tuple, tuple, tuple)
        and isinstance(in_clock, int)
        and in_clock in (0, 1)
        and _are_differences(bounds)
        and _are_differences(numbers)
        and are_valid(entries)
    )


def _are_differences(numbers: Sequence[Any]) -> bool:
    # The sum is an int only if all numbers are.
    total = sum(numbers)
    return type(total) is int and total < 2**64 and min(numbers, default=0) >= 0


def _differences(ascending: Sequence[int]) -> list[int]:
    return list(map(sub, ascending, chain((0,), ascending), strict=False))
