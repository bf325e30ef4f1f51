"""Decides when to warn of calls that wait through an outage, such as `exact.lock`."""

from math import inf

MIN_GAP_S, MAX_GAP_S = 60.0, 3600.0


class OutageWarnings:
    """The pace of a session's warnings. All its waits share it, since they share the cause."""

    def __init__(self) -> None:
        self._warned_at = -inf

    def on_failure(self, failing_s: float, timeout_s: float, now: float) -> bool:
        """Return whether to warn of a call whose requests have been failing for `failing_s`."""
        # The gap depends on the call, so that a long outage does not hide the start of the next.
        gap_s = min(MAX_GAP_S, max(MIN_GAP_S, failing_s / 2))
        if failing_s < timeout_s or now < self._warned_at + gap_s:
            return False
        self._warned_at = now
        return True
