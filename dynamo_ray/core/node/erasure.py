"""Decides when a node rewrites its files, so that deleted values leave its disk within a day.

A delete, an overwrite or an expiry is a record in a log. The old value stays in an earlier record
or in the last snapshot, until a new snapshot has replaced both. Damage can move such a file to the
quarantine just before that. So the first four limits below must add up to less than a day.

See the rule erased-values in docs/internals/invariants.md.
"""

HOUR_S = 3600.0
SEARCH_S = HOUR_S / 2  # between searches for the removed items of shared values
SNAPSHOT_AFTER_S = 12 * HOUR_S  # from a record until a snapshot that covers it begins
RELEASE_AFTER_S = HOUR_S  # from then until the old log goes, even if a put may still be retried
QUARANTINE_S = 10 * HOUR_S
ONLY_COPY_S = 7 * 24 * HOUR_S  # in the quarantine, if no other node has had the data
MOST_INTERVALS = 24  # of `times.snapshot_s`, so that a short interval also erases sooner


class ErasureSchedule:
    """The deadlines of one log. Times are monotonic, and may lie before the start of the process.

    `snapshot_s` is when the last snapshot began, or minus infinity if that is unknown. Counting
    from there after a restart, a node erases on time however often it restarts.
    """

    def __init__(self, interval_s: float, snapshot_s: float) -> None:
        self._limit_s = min(SNAPSHOT_AFTER_S, MOST_INTERVALS * interval_s)
        self._snapshot_s = snapshot_s
        self._unchanged_s = snapshot_s  # until then, the snapshot covered the whole log
        self._is_urgent = False

    def on_unchanged(self, now_s: float) -> None:
        """Note that nothing was logged since the last snapshot, so there is nothing to erase."""
        self._unchanged_s = now_s

    def on_snapshot(self, began_s: float) -> None:
        self._snapshot_s = self._unchanged_s = began_s

    def on_emptied(self, is_empty: bool) -> None:
        """Note whether the node is drained and holds no key. It may then be stopped for good."""
        self._is_urgent = is_empty

    def is_snapshot_due(self, now_s: float, share: float) -> bool:
        """Return whether a changed log needs a snapshot. A `share` below 1 keeps nodes apart."""
        return self._is_urgent or now_s - self._unchanged_s >= self._limit_s * share

    def is_release_due(self, now_s: float) -> bool:
        """Return whether the log that the last snapshot covers must go now."""
        return self._is_urgent or now_s - self._snapshot_s >= RELEASE_AFTER_S


def quarantine_s(copies: int, is_urgent: bool) -> float:
    """Return how long a file stays in the quarantine of a node that has rebuilt its data."""
    if copies == 1:
        return ONLY_COPY_S
    return 0.0 if is_urgent else QUARANTINE_S
