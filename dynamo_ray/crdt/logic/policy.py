"""Decides when a change of a shared value is written as a small sibling, and when it compacts.

Both ways give the same contents. A small sibling is cheap to write, but each makes reads and later
puts of the key a little slower, and a key can have only `limits.siblings` of them.

Concurrent compactions each leave a copy of the whole value. So a client that wants to compact a
large value first writes a *compaction notice* and reads again, and only the writer of the earliest
notice compacts. Notices save work, but nothing depends on them: any number of compactions may run
at once.

A change of a value with a lifetime is complete only when a compaction has given all of the value
the same expiry. While another client compacts, it is written as a small sibling, and waits for a
compaction that has read it. A read may show a compaction that has reached only one node, so it also
waits for that compaction's *receipt*: an empty value, written once W nodes have the result.
"""

from __future__ import annotations

from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.version import State, Version
from dynamo_ray.crdt.logic.header import is_compaction_notice

# An addition does not know how many siblings there are, so it goes by its reservation's counter.
# Each addition advances that counter by two. The period is a prime, so that groups of concurrent
# writers are unlikely to step over its multiples every time.
COMPACTION_PERIOD = 61
COMPACTION_SIBLINGS = 64
SMALL_BYTES = 4096
# Additions fill the default number of siblings only while a compaction is under way. So one that is
# refused first tries again after these pauses, which is much cheaper than a read.
RETRY_PAUSES_S = 0.1, 0.2, 0.4, 0.8
VOLUNTEERS = 1 / 8  # the share of such additions that then compact what came during that compaction
NOTICE_S = 10.0  # after this long, the writer of a compaction notice is taken for dead
STAGGER_S = 2.0  # the longest random wait before a compaction for whose notice there is no room
RENEWAL_S = 3.0  # a change waits for another client's renewal at most one to two times this long
POLL_BYTES_PER_S = 3_000_000  # somewhat less than a client compacts


def is_compaction_due(reserved: Dot) -> bool:
    """Return whether the put with the dot `reserved` should trigger a periodic compaction."""
    return reserved.counter % COMPACTION_PERIOD == 0


def should_compact(state: State) -> bool:
    """Return whether a change that has read `state` should merge its siblings into one."""
    versions = state.versions
    if len(versions) >= COMPACTION_SIBLINGS or any(version.expiry_ms for version in versions):
        return True
    return size_of(state) <= SMALL_BYTES


def needs_notice(state: State) -> bool:
    """Return whether a client must tell other clients before it compacts the key's siblings."""
    return bool(large_versions(state)) and not any(one.expiry_ms for one in state.versions)


def large_versions(state: State) -> list[Version]:
    return [version for version in state.versions if len(version.payload) > SMALL_BYTES]


def can_renew_together(state: State, change_bytes: int, most_bytes: int) -> bool:
    """Return whether a writer may rely on another client to rewrite the value with a new TTL.

    False if the merged value could be too large, because the write must then fail with no effect.
    """
    # Other large versions are nearly always copies of the largest.
    sizes = [len(version.payload) for version in large_versions(state)]
    small_bytes = size_of(state) - sum(sizes)
    return bool(sizes) and max(sizes) + small_bytes + change_bytes + SMALL_BYTES <= most_bytes


def renewal_patience_s(state: State, most_s: float, chance: float) -> float:
    """Return the seconds to wait for another client's compaction, well within the value's TTL.

    `chance` is a random number from 0 to 1, so that the first client to give up compacts for all.
    """
    now_ms = max(version.wall_ms for version in state.versions)
    left_s = [(one.expiry_ms - now_ms) / 1000 for one in large_versions(state) if one.expiry_ms]
    return min(2 * RENEWAL_S, most_s, *(one / 2 for one in left_s)) * (1 + chance) / 2


def poll_s(state: State) -> float:
    """Return the seconds between polls while another client compacts the siblings in `state`."""
    return 0.01 + max(len(version.payload) for version in state.versions) / POLL_BYTES_PER_S


def first_notice(state: State) -> Dot | None:
    """Return the dot of the earliest compaction announcement still valid in `state`, or None."""
    now_ms = max((version.wall_ms for version in state.versions), default=0)
    notices = [(one.wall_ms, one.dot) for one in state.versions if is_compaction_notice(one)]
    recent = [notice for notice in notices if notice[0] >= now_ms - NOTICE_S * 1000]
    return min(recent)[1] if recent else None


def retry_pause_s(refusals: int, most_siblings: int) -> float:
    """Return the maximum pause after a put got "too many siblings", or 0 to read the key now."""
    is_usual = most_siblings >= 2 * COMPACTION_SIBLINGS and refusals <= len(RETRY_PAUSES_S)
    return RETRY_PAUSES_S[refusals - 1] if is_usual else 0.0


def patience_s(state: State, wall_ms: int, chance: float) -> float:
    """Return the seconds to wait for another client's compaction after "too many siblings".

    `chance` is a random number from 0 to 1, so that the first client to give up compacts for all.
    """
    notice = first_notice(state)
    ages_s = [(wall_ms - one.wall_ms) / 1000 for one in state.versions if one.dot == notice]
    left_s = min(NOTICE_S, max(0.0, NOTICE_S - ages_s[0])) if ages_s else 0.0
    has_rivals = len(state.versions) >= COMPACTION_SIBLINGS and needs_notice(state)
    return left_s + (chance * STAGGER_S if has_rivals else 0.0)


def is_crowded(state: State, most_siblings: int, most_bytes: int) -> bool:
    """Return whether `state` uses at least half of either limit on a key's siblings."""
    return 2 * len(state.versions) >= most_siblings or 2 * size_of(state) >= most_bytes


def size_of(state: State) -> int:
    return sum(len(version.payload) for version in state.versions)
