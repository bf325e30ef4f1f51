"""Unique ids ("names") of the elements of a CRDT, and compact sets of these ids.

An id is a pair (writer, number). Adding elements takes two puts:

1. An empty put reserves a range of ids, derived from the unique version id (dot) of that put.
2. A second put stores the elements with those ids. Retrying it is safe, as the ids stay the same.

With a single put, a retry could store an element under a second id, which a removal could miss.
See the rule one-name in docs/internals/invariants.md.
"""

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
