"""The merge of two copies of a key (Dynamo §4.4, syntactic reconciliation).

A version survives if both copies hold it, or if one holds it and the other's clock has not seen it.
The merged clock covers both clocks. No version wins by its wall time. See the rule one-merge in
docs/internals/invariants.md.

A retried put may be applied at two nodes, which gives it two versions. If one of them has been
overwritten, the merge adds a *mark* to the clock: an entry with the put's id, which tells reads to
hide the other version (versions/duplicate_puts.py).
"""

# Invariants: merge is commutative and idempotent, and associative except for marks. The shortcuts
# for common cases give the same result as the general merge.

from collections.abc import Collection, Mapping, Sequence

from dynamo_ray.core.versions.clock import Clock, join
from dynamo_ray.core.versions.duplicate_puts import (
    has_marks,
    marked_puts,
    normalize_marks,
    replaced_puts,
    with_doubtful_shown,
    with_replaced,
)
from dynamo_ray.core.versions.state_editing import (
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
    LENGTH_AT,
    LENGTH_IN_VERSION,
    PUT_ID,
    PUT_ID_AT,
    SIMPLE_COUNTER,
    SIMPLE_DOT_COUNTER,
    SIMPLE_HEAD,
    SIMPLE_WRITER,
    VERSION,
    dot_at,
    version_offsets,
)

ByDot = Mapping[bytes, bytes]  # encoded versions by their encoded dots


def merge(a: bytes, b: bytes) -> bytes:
    return merge_into(a, b)[0]


def merge_into(
    held: bytes, other: bytes, replaced_here: Collection[bytes] = ()
) -> tuple[bytes, list[RemovedVersion]]:
    """Merge two states of a key. Return (merged state, versions removed from `held`).

    `replaced_here` has the ids of puts that were already overwritten in `held`. Duplicates of these
    puts in `other` are hidden, so that a retry cannot bring back an overwritten value.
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
    """Merge any two states: join the clocks, choose the versions, and mark duplicates."""
    ours = split_state(held)
    theirs = split_state(other)
    clock = join(ours.clock, theirs.clock)
    table = writer_table(clock)
    our_versions = by_dot(ours, table)
    their_versions = by_dot(theirs, table)

    # A version that only one side holds was replaced if the other side's clock covers it.
    gone = our_versions.keys() - their_versions.keys()
    gone.difference_update(not_covered(gone, table, theirs.clock))
    kept = dict(our_versions)
    for dot in gone:
        del kept[dot]
    # A value beats its purged copy, which may come from a node whose clock was wrong. A shared
    # value without its removed items beats the copy with them (add_ons/crdt/erasing.py).
    for dot in [
        dot for dot, version in kept.items() if their_versions.get(dot, version) != version
    ]:
        kept[dot] = min(kept[dot], their_versions[dot], key=_value_first)
    for dot in not_covered(their_versions.keys() - our_versions.keys(), table, ours.clock):
        kept[dot] = their_versions[dot]
    merged = assemble(clock, kept)

    sides = [(ours.clock, our_versions), (theirs.clock, their_versions)]
    to_hide = _replaced_puts(sides, kept, replaced_here)
    if to_hide and (unmarked := to_hide - replaced_puts(clock)):
        merged = with_replaced(merged, unmarked)
    if has_marks(merged):
        merged = with_doubtful_shown(normalize_marks(merged), (held, other))
    return merged, removed_versions({dot: our_versions[dot] for dot in gone}, table)


def _replaced_puts(
    sides: Sequence[tuple[Clock, ByDot]], kept: ByDot, replaced_here: Collection[bytes]
) -> set[bytes]:
    """Return the puts that were minted twice, with one version overwritten and one in `kept`."""
    overwritten = set(replaced_here)
    for clock, versions in sides:
        overwritten |= {version[PUT_ID] for dot, version in versions.items() if dot not in kept}
        if seen := marked_puts(clock):
            overwritten |= seen - {version[PUT_ID] for version in versions.values()}
    return overwritten and overwritten & {version[PUT_ID] for version in kept.values()}


def _value_first(version: bytes) -> tuple[bytes, bytes]:
    """Return a sort key for the copies of one version, in which their kind counts first."""
    return version[:LENGTH_IN_VERSION], version[VERSION.size :]


def replaced(old: bytes, new: bytes | None) -> list[RemovedVersion]:
    """Return every version that is in `old` and no longer in `new`.

    `new` must be a later state of the same key, or None if this node has deleted the key.
    """
    if old.startswith(SIMPLE_HEAD) and (new is None or new.startswith(SIMPLE_HEAD)):
        dot = old[SIMPLE_WRITER] + old[SIMPLE_DOT_COUNTER]
        if new and dot == new[SIMPLE_WRITER] + new[SIMPLE_DOT_COUNTER]:
            return []
        return [(old[PUT_ID_AT:LENGTH_AT], dot)]
    if new is None:  # every delivered hint comes here
        return [
            (old[at + PUT_ID.start : at + PUT_ID.stop], dot_at(old, at))
            for at in version_offsets(old)[:-1]
        ]
    before = split_state(old)
    after = split_state(new)
    table = writer_table(join(before.clock, after.clock))
    gone = by_dot(before, table)
    for dot in by_dot(after, table):
        gone.pop(dot, None)
    return removed_versions(gone, table)
