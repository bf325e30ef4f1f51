"""Forecasting of when a resource will run out, based on its recent growth."""

from collections import deque

SAMPLE_INTERVAL_S = 60.0
DAY_S = 86_400.0
RECENT_SAMPLES = 5


class Trend:
    def __init__(self) -> None:
        self._seen: deque[tuple[float, int]] = deque()

    def on_sample(self, now_s: float, used: int) -> None:
        if self._seen and now_s - self._seen[-1][0] < SAMPLE_INTERVAL_S:
            return
        self._seen.append((now_s, used))
        while now_s - self._seen[0][0] > DAY_S:
            self._seen.popleft()

    def time_left_s(self, now_s: float, used: int, limit: int) -> float | None:
        """Estimate the seconds until usage grows from `used` to `limit`, or None if not growing.

        Assume the growth rate of the last day or of the last few minutes, whichever is higher.
        """
        if not self._seen:
            return None
        starts = self._seen[0], self._seen[-min(RECENT_SAMPLES, len(self._seen))]
        estimates = [
            max(0.0, (limit - used) * (now_s - since) / (used - before))
            for since, before in starts
            if now_s - since >= SAMPLE_INTERVAL_S and used > before
        ]
        return min(estimates, default=None)
