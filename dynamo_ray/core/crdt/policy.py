"""Decides when a change of a shared value is written as a small sibling, and when it folds.

Both ways give the same contents. A small sibling is cheap to write, but each makes reads and later
puts of the key a little slower, and a key can have only `limits.siblings` of them.
"""

from __future__ import annotations

from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.version import State

# An addition does not know how many siblings there are, so it goes by its reservation's counter.
# Each addition advances that counter by two. The period is a prime, so that groups of concurrent
# writers are unlikely to step over its multiples every time.
FOLD_PERIOD = 61
FOLD_SIBLINGS = 64
SMALL_BYTES = 4096


def is_fold_due(reserved: Dot) -> bool:
    """Return whether the addition that reserved this dot should read and fold the siblings."""
    return reserved.counter % FOLD_PERIOD == 0


def should_fold(state: State) -> bool:
    """Return whether a change that has read `state` should replace it by one folded value."""
    versions = state.versions
    if len(versions) >= FOLD_SIBLINGS or any(version.expiry_ms for version in versions):
        return True
    return size_of(state) <= SMALL_BYTES


def is_crowded(state: State, most_siblings: int, most_bytes: int) -> bool:
    """Return whether `state` uses at least half of either limit on a key's siblings."""
    return 2 * len(state.versions) >= most_siblings or 2 * size_of(state) >= most_bytes


def size_of(state: State) -> int:
    return sum(len(version.payload) for version in state.versions)
