"""Tracks which of a node's background writes keep failing, so that its status can say so."""

from math import inf
from typing import NamedTuple

REPEATS = 2  # a single failure is retried before anybody is told
RECENT_S = 10.0
WRITES = {
    "snapshot": "take a snapshot, so its log grows",
    "exact_snapshot": "take a snapshot of its exact keys, so their log grows",
    "truncation": "delete its old log",
    "exact_truncation": "delete the old log of its exact keys",
    "exact_log": "log its votes on exact keys",
    "view": "save the list of members",
    "bookmarks": "save the nodes' bookmarks, so deleted keys stay in memory",
    "backups": "save its record of the backups",
    "identity": "record a rebuild, a transfer or an upgrade",
    "exact_identity": "record the state of its exact keys",
}
"""The kinds of writes, each with what a node cannot do while it fails."""


class _Streak(NamedTuple):
    failures: int
    error: str
    ends_s: float


class FailingWrites:
    """The failures in a row of each kind of write. Several threads may report to it."""

    def __init__(self) -> None:
        self._streaks: dict[str, _Streak] = {}

    def on_failed(self, kind: str, error: str, now_s: float, stays_due: bool = False) -> None:
        """Count a failure. Unless the write `stays_due`, it may never be retried, so it expires."""
        last = self._streaks.get(kind)
        before = last.failures if last and now_s < last.ends_s else 0
        self._streaks[kind] = _Streak(before + 1, error, inf if stays_due else now_s + RECENT_S)

    def on_written(self, kind: str) -> None:
        self._streaks.pop(kind, None)

    def errors(self, now_s: float) -> dict[str, str]:
        """Return the last error of each kind of write that keeps failing."""
        return {
            kind: one.error
            for kind, one in self._streaks.copy().items()
            if one.failures >= REPEATS and now_s < one.ends_s
        }
