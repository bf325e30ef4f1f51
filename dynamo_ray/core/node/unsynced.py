"""Measures the age of a node's oldest acknowledged write that a power loss would take."""

from collections import deque


def is_sync_late(age_s: float, sync_s: float) -> bool:
    """Return whether an unsynced write is older than a sound disk explains."""
    return age_s > 2 * sync_s + 1  # alerts.yml has the same rule


class UnsyncedWrites:
    """The log positions that are not fsynced, each with the time of the tick that first saw it."""

    def __init__(self) -> None:
        self._seen: deque[tuple[int, float]] = deque()

    def on_tick(self, now_s: float, synced: int, acknowledged: int) -> None:
        """Take the positions of the last fsynced record, and of the last acknowledged one."""
        seen = self._seen
        while seen and seen[0][0] <= synced:
            seen.popleft()
        if acknowledged > (seen[-1][0] if seen else synced):
            seen.append((acknowledged, now_s))

    def age_s(self, now_s: float) -> float:
        return round(now_s - self._seen[0][1], 1) if self._seen else 0.0
