"""Decides whether a CRDT update writes only a delta, or rewrites the whole value (compaction).

A delta is stored as a new sibling of the key. It is cheap to write, but slows later reads and puts,
and a key can have only `limits.siblings` siblings.

Concurrent compactions are safe, but each leaves a copy of the whole value. So before compacting a
large value, a client announces it in a sibling (a *notice*) and reads the key again. Only the
earliest announcer proceeds.

With a TTL, every update needs a compaction, or else the siblings would expire at different times.
Concurrent writers can share one: they store their deltas, and wait while one client compacts. Once
W nodes have the result, that client tells them so by writing an empty sibling (a *receipt*). Seeing
the result in a read is not enough, because it may have reached only one node.
"""

from dynamo_ray.add_ons.crdt.logic.header import is_compaction_notice
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.version import State, Version

# An addition does not know how many siblings there are, so it goes by its reservation's counter.
# Each addition advances that counter by two. The period is a prime, so that groups of concurrent
# writers are unlikely to step over its multiples every time.
COMPACTION_PERIOD = 61
COMPACTION_SIBLINGS = 64
SMALL_BYTES = 4096
# Additions fill the default number of siblings only while a compaction is under way. So one that is
# refused first tries again after these pauses, which is much cheaper than a read.
RETRY_PAUSES_S = 0.1, 0.2, 0.4, 0.8
NOTICE_S = 10.0  # after this long, the writer of a compaction notice is taken for dead
REMEMBERED_S = 15.0  # nodes keep an expired sibling this long (core/tombstones/collector.py)
FRESH_S = 10.0  # the greatest age of a read whose items a compaction may write back
STAGGER_S = 2.0  # the longest random wait before a compaction for whose notice there is no room
RENEWAL_S = 3.0  # a change waits for another client's renewal at most one to two times this long
POLL_BYTES_PER_S = 3_000_000  # somewhat less than a client compacts


def is_compaction_due(reserved: Dot) -> bool:
    """Return whether it is a writer's turn to do the periodic merge of a CRDT key's siblings.

    `reserved` is the version id that the writer obtained for its update.
    """
    return reserved.counter % COMPACTION_PERIOD == 0


def should_compact(state: State) -> bool:
    """Return whether a CRDT's siblings should be merged into one now."""
    versions = state.versions
    if len(versions) >= COMPACTION_SIBLINGS or any(version.expiry_ms for version in versions):
        return True
    # A small value is cheap to rewrite.
    return size_of(state) <= SMALL_BYTES


def needs_notice(state: State) -> bool:
    """Return whether a client should warn other clients before it merges a CRDT's siblings.

    The warning is a marker stored under the same key. It keeps them from repeating a costly merge.
    """
    return bool(large_versions(state)) and not any(one.expiry_ms for one in state.versions)


def large_versions(state: State) -> list[Version]:
    return [version for version in state.versions if len(version.payload) > SMALL_BYTES]


def can_renew_together(state: State, change_bytes: int, most_bytes: int) -> bool:
    """Return whether concurrent updates of a CRDT may share one rewrite to renew its TTL.

    Otherwise each update rewrites the whole CRDT itself. `change_bytes` is the size of this update,
    and `most_bytes` is the size limit for a value.
    """
    # Other large versions are nearly always copies of the largest.
    sizes = [len(version.payload) for version in large_versions(state)]
    small_bytes = size_of(state) - sum(sizes)
    # A renewal rewrites the whole value, so sharing it pays off only for a large value. It is not
    # shared near the size limit, because an oversized update must fail before it writes anything.
    return bool(sizes) and max(sizes) + small_bytes + change_bytes + SMALL_BYTES <= most_bytes


def renewal_patience_s(state: State, most_s: float, chance: float) -> float:
    """Return how long to wait for another client to renew a CRDT's TTL before doing it here.

    The wait ends well before the value expires. `chance` (0 to 1) adds jitter between clients.
    """
    now_ms = max(version.wall_ms for version in state.versions)
    left_s = [(one.expiry_ms - now_ms) / 1000 for one in large_versions(state) if one.expiry_ms]
    return min(2 * RENEWAL_S, most_s, *(one / 2 for one in left_s)) * (1 + chance) / 2


def poll_s(state: State) -> float:
    """Return the seconds between polls while another client compacts the siblings in `state`."""
    return 0.01 + max(len(version.payload) for version in state.versions) / POLL_BYTES_PER_S


def first_notice(state: State) -> Dot | None:
    """Return the version id of a CRDT's earliest unexpired compaction notice, or None.

    A notice is a sibling that a client writes to announce that it is about to compact the CRDT.
    To avoid duplicate work, only the client with the earliest notice goes ahead.
    """
    now_ms = max((version.wall_ms for version in state.versions), default=0)
    notices = [(one.wall_ms, one.dot) for one in state.versions if is_compaction_notice(one)]
    recent = [notice for notice in notices if notice[0] >= now_ms - NOTICE_S * 1000]
    return min(recent)[1] if recent else None


def retry_pause_s(refusals: int, most_siblings: int) -> float:
    """Return the maximum back-off before retrying a put that was rejected for too many siblings.

    0 means that the client should stop retrying blindly, and read the key to compact it.
    """
    is_usual = most_siblings >= 2 * COMPACTION_SIBLINGS and refusals <= len(RETRY_PAUSES_S)
    return RETRY_PAUSES_S[refusals - 1] if is_usual else 0.0


def patience_s(state: State, wall_ms: int, chance: float) -> float:
    """Return how long a client that hit the sibling limit waits for another to merge the siblings.

    `chance` (0 to 1) adds jitter, so that waiting clients do not all start to merge at once.
    """
    notice = first_notice(state)
    ages_s = [(wall_ms - one.wall_ms) / 1000 for one in state.versions if one.dot == notice]
    left_s = min(NOTICE_S, max(0.0, NOTICE_S - ages_s[0])) if ages_s else 0.0
    has_rivals = len(state.versions) >= COMPACTION_SIBLINGS and needs_notice(state)
    return left_s + (chance * STAGGER_S if has_rivals else 0.0)


def is_crowded(state: State, most_siblings: int, most_bytes: int) -> bool:
    """Return whether a key's siblings have reached half of their maximum count or total size."""
    return 2 * len(state.versions) >= most_siblings or 2 * size_of(state) >= most_bytes


def size_of(state: State) -> int:
    return sum(len(version.payload) for version in state.versions)
