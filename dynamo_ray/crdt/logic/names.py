"""Unique ids ("names") of the entries of a CRDT, and compact sets of these ids.

An id is a writer id and a number. A client first reserves a block of ids with an empty put, whose
unique version id determines the block. A second put then stores the entries under these ids.

One put is not enough: if retried, it can get two version ids, so an entry would exist twice, and a
removal could miss one copy. See the rule one-name in docs/internals/invariants.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain

from dynamo_ray.core.versions.clock import EMPTY, Clock, Dot
from dynamo_ray.core.versions.duplicate_puts import is_mark

BLOCK = 1 << 20
"""The number of entry ids that one put reserves."""

Name = tuple[bytes, int]
Span = tuple[int, int]
"""The numbers from a start up to, but excluding, an end."""
Spans = tuple[Span, ...]
"""A set of numbers, as sorted spans that neither overlap nor touch."""


def block_of(dot: Dot) -> Span:
    return dot.counter * BLOCK, (dot.counter + 1) * BLOCK


def union(*several: Iterable[Span]) -> Spans:
    """Merge half-open integer ranges into sorted ranges that neither overlap nor touch."""
    joined: list[Span] = []
    for start, end in sorted(chain.from_iterable(several)):
        if not joined or start > joined[-1][1]:
            joined.append((start, end))
        elif end > joined[-1][1]:
            joined[-1] = joined[-1][0], end
    return tuple(joined)


def reserved_dot(written: Clock, context: Clock = EMPTY) -> Dot | None:
    """Return a put's version id (dot), by comparing the vector clocks before and after the put.

    `context` is the clock that the put sent, and `written` is the clock that it returned. Returns
    None if `written` has no new dot, which can happen when a node has deduplicated a retried put.
    """
    dots = [*written.beyond, *map(Dot._make, written.vector.items())]
    own = (dot for dot in dots if not is_mark(dot.writer) and not context.covers(dot))
    return max(own, default=None)
