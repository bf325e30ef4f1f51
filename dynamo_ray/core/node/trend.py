"""Forecasting of when a resource will run out, based on its growth over the last day."""

from __future__ import annotations

from collections import deque

SAMPLE_INTERVAL_S = 60.0
DAY_S = 86_400.0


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
        """Estimate the seconds until usage grows from `used` to `limit`, or None if not growing."""
        if not self._seen:
            return None
        since, before = self._seen[0]
        if now_s - since < SAMPLE_INTERVAL_S or used <= before:
            return None
        return max(0.0, (limit - used) * (now_s - since) / (used - before))
