"""Decides whether a restore without options may go ahead. See the rule careful-restore.

Such a restore must bring back nothing that was deleted, and replace nothing newer. A cluster that
lacks a value of the backup may have lost it, or may have deleted it and removed the tombstone. So
the restore adds the value only if the cluster is sure to remember its deletes:

    the cluster                               ordinary keys   exact keys
    has never stored a key                    added           added
    has only had a part of this restore       added           added
    the same, but its nodes have restarted    refused         added
    made the backup within `times.grace_s`    added           refused
    any other                                 refused         refused
"""

import math
from enum import Enum, auto
from typing import NamedTuple

MARKER = b"dynamo-ray:restore"  # the ordinary key whose tombstone records an unfinished restore
GRACE_SHARE = 0.9  # the rest is for the time that the restore takes
AHEAD_S = 60.0  # a backup that is dated further ahead had a wrong clock


class Target(NamedTuple):
    """What is known about the cluster that a backup is to be merged into."""

    is_origin: bool
    """Whether it has made the backup."""
    age_s: float
    """The time since the backup began."""
    grace_s: float
    saved_grace_s: float | None
    """`times.grace_s` at the backup, if that was recorded."""
    changes: int
    """At most how often its settings have changed since the backup."""
    was_used: bool
    """Whether it has ever stored a key."""
    interrupted_s: float | None
    """The time since an unfinished restore of this backup found it unused, if one did."""
    has_forgotten: bool
    """Whether it may have removed the tombstone of a program's delete."""
    known_s: float = math.inf
    """How far back `has_forgotten` reaches for ordinary keys. A node's counts end with its run."""


class Differences(NamedTuple):
    """The numbers of selected keys that a merge would change, as a dry run has found them."""

    ordinary: int = 0
    """Ordinary keys that would get a value of the backup."""
    exact: int = 0
    """Exact keys that would get the backup's value."""
    disputed: int = 0
    """Keys that were written or deleted without knowledge of the backup's value."""


class Standing(Enum):
    """What a cluster remembers of the deletes since a backup."""

    UNUSED = auto()
    INTERRUPTED = auto()
    RESTARTED = auto()
    REMEMBERS_ORDINARY = auto()
    TOO_OLD = auto()
    IN_USE = auto()

    @property
    def adds_ordinary(self) -> bool:
        return self in (Standing.UNUSED, Standing.INTERRUPTED, Standing.REMEMBERS_ORDINARY)

    @property
    def adds_exact(self) -> bool:
        return self in (Standing.UNUSED, Standing.INTERRUPTED, Standing.RESTARTED)


class Verdict(NamedTuple):
    """The cluster's standing, and the numbers of keys for which the restore is refused."""

    standing: Standing
    ordinary: int
    exact: int

    @property
    def refuses(self) -> bool:
        return bool(self.ordinary or self.exact)


def judge(target: Target, found: Differences) -> Verdict:
    """Return whether a merge that makes the changes `found` is sure to undo nothing."""
    if target.is_origin:
        remembers = _is_within(target.age_s, _least_grace_s(target))
        standing = Standing.REMEMBERS_ORDINARY if remembers else Standing.TOO_OLD
    elif not target.was_used:
        standing = Standing.UNUSED
    elif target.has_forgotten or found.disputed:
        standing = Standing.IN_USE
    elif (age_s := target.interrupted_s) is not None and _is_within(age_s, target.grace_s):
        standing = Standing.INTERRUPTED if max(0, age_s) < target.known_s else Standing.RESTARTED
    else:
        standing = Standing.IN_USE
    ordinary = 0 if standing.adds_ordinary else found.ordinary
    return Verdict(standing, ordinary, 0 if standing.adds_exact else found.exact)


def _least_grace_s(target: Target) -> float:
    """Return a time for which tombstones were kept at every moment since the backup."""
    if target.changes == 0:
        return min(target.grace_s, target.saved_grace_s or target.grace_s)
    # Between two changes, the setting may have had any value.
    return min(target.grace_s, target.saved_grace_s or 0) if target.changes == 1 else 0


def _is_within(age_s: float, grace_s: float) -> bool:
    return grace_s > 0 and -AHEAD_S < age_s < GRACE_SHARE * grace_s
