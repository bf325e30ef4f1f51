"""The merge of two copies of a key (Dynamo §4.4, syntactic reconciliation).

A version survives if both copies hold it, or if one holds it and the other's clock has not seen it.
The merged clock covers both clocks. Wall times play no part. See the rule one-merge in
docs/internals/invariants.md.

A retried put may be applied at two nodes, which gives it two versions. If one of them has been
overwritten, the merge adds a dummy entry with the put's id to the vector clock. That entry tells
reads to hide the other version (versions/duplicate_puts.py).
"""

# Invariants: merge is commutative and idempotent, and associative except for marks. The shortcuts
# for common cases give the same result as the general merge.

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from dynamo_ray.core.versions.clock import EMPTY, Clock, join
from dynamo_ray.core.versions.duplicate_puts import (
    has_marks,
    marked_puts,
    normalize_marks,
    replaced_puts,
    with_doubtful_shown,
    with_replaced,
)
from dynamo_ray.core.versions.state_editing import (
    Pieces,
    RemovedVersion,
    assemble,
    by_dot,
    not_covered,
    removed_versions,
    split_state,
    with_sibling,
    writer_table,
)
from dynamo_ray.core.versions.version import (
    COUNTER_AT,
    LENGTH_IN_VERSION,
    PUT_ID,
    PUT_ID_AT,
    SIMPLE_COUNTER,
    SIMPLE_DOT_COUNTER,
    SIMPLE_HEAD,
    SIMPLE_WRITER,
    VERSION,
)

ByDot = Mapping[bytes, bytes]  # encoded versions by their encoded dots


def merge(a: bytes, b: bytes) -> bytes:
    return merge_into(a, b)[0]


def merge_into(
    held: bytes, other: bytes, replaced_here: Collection[bytes] = ()
) -> tuple[bytes, list[RemovedVersion]]:
    """Merge two states of a key. Return (merged state, versions removed from `held`).

    `replaced_here` has the ids of puts that were already overwritten in `held`. Duplicates of these
    puts in `other` are marked as stale, so that a retry cannot resurrect an overwritten value.
    """
    if held == other:
        return held, []
    if replaced_here:
        return _merge_pieces(held, other, replaced_here)
    if (
        held[:COUNTER_AT] == other[:COUNTER_AT]
        and held.startswith(SIMPLE_HEAD)
        and held[SIMPLE_COUNTER] == held[SIMPLE_DOT_COUNTER]
        and other[SIMPLE_COUNTER] == other[SIMPLE_DOT_COUNTER]
        and held[SIMPLE_COUNTER] != other[SIMPLE_COUNTER]
    ):
        # Both have one version, from the same writer: the later event has replaced the earlier one.
        is_later = held[SIMPLE_COUNTER] > other[SIMPLE_COUNTER]
        return (held, []) if is_later else (other, replaced(held, other))
    grown = with_sibling(held, other)
    return (grown, []) if grown is not None else _merge_pieces(held, other)


def merge_all(states: Sequence[bytes]) -> bytes:
    """Return the merge of one or more states of the same key."""
    # Merging in pairs keeps most merges small.
    while len(states) > 1:
        pairs = [merge(*pair) for pair in zip(states[::2], states[1::2], strict=False)]
        states = [*pairs, states[-1]] if len(states) % 2 else pairs
    return states[0]


def _merge_pieces(
    held: bytes, other: bytes, replaced_here: Collection[bytes] = ()
) -> tuple[bytes, list[RemovedVersion]]:
    a, b = split_state(held), split_state(other)
    clock = join(a.clock, b.clock)
    table = writer_table(clock)
    left, right = by_dot(a, table), by_dot(b, table)
    gone = left.keys() - right.keys()
    gone.difference_update(not_covered(gone, table, b.clock))
    kept = {dot: one for dot, one in left.items() if dot not in gone} if gone else dict(left)
    # A value beats its purged copy, which may come from a node whose clock was wrong.
    for dot in [dot for dot, one in kept.items() if right.get(dot, one) != one]:
        kept[dot] = min(kept[dot], right[dot], key=_fields)
    for dot in not_covered(right.keys() - left.keys(), table, a.clock):
        kept[dot] = right[dot]
    gone = left.keys() - kept.keys()
    after = assemble(clock, kept)
    replaced = _replaced_puts([(a.clock, left), (b.clock, right)], kept, replaced_here)
    if replaced and (new := replaced - replaced_puts(clock)):
        after = with_replaced(after, new)
    if has_marks(after):
        after = with_doubtful_shown(normalize_marks(after), (held, other))
    return after, removed_versions({dot: left[dot] for dot in gone}, table)


def _replaced_puts(
    sides: Sequence[tuple[Clock, ByDot]], kept: ByDot, replaced_here: Collection[bytes]
) -> set[bytes]:
    # Find the puts that were minted twice, and have one version overwritten and one in `kept`.
    replaced = set(replaced_here)
    for clock, versions in sides:
        replaced |= {one[PUT_ID] for dot, one in versions.items() if dot not in kept}
        if seen := marked_puts(clock):
            replaced |= seen - {one[PUT_ID] for one in versions.values()}
    return replaced and replaced & {version[PUT_ID] for version in kept.values()}


def _fields(piece: bytes) -> tuple[bytes, bytes]:
    return piece[:LENGTH_IN_VERSION], piece[VERSION.size :]


def replaced(old: bytes, new: bytes | None) -> list[RemovedVersion]:
    """Return every version that is in `old` and no longer in `new`.

    `new` must be a later state of the same key, or None if this node has deleted the key.
    """
    if old.startswith(SIMPLE_HEAD) and (new is None or new.startswith(SIMPLE_HEAD)):
        dot = old[SIMPLE_WRITER] + old[SIMPLE_DOT_COUNTER]
        if new and dot == new[SIMPLE_WRITER] + new[SIMPLE_DOT_COUNTER]:
            return []
        return [(old[PUT_ID_AT : PUT_ID_AT + 16], dot)]
    before = split_state(old)
    after = split_state(new) if new is not None else Pieces(EMPTY, [])
    table = writer_table(join(before.clock, after.clock))
    gone = by_dot(before, table)
    for dot in by_dot(after, table):
        gone.pop(dot, None)
    return removed_versions(gone, table)
