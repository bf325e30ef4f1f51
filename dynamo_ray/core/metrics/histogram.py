"""Latency histograms with fixed buckets.

All histograms use the same buckets, so they can be added across members. Subtracting an earlier
copy of a histogram from a later one gives the latencies recorded in between.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence

# Upper bucket edges in seconds. With six per power of ten, a quantile is off by at most a fifth.
BOUNDS = tuple(
    float(f"{step}e{power}") for power in range(-5, 1) for step in (1, 1.5, 2.2, 3.3, 4.7, 6.8)
) + (10.0,)


class Histogram:
    __slots__ = ("counts", "total_s")

    def __init__(self, counts: Iterable[int] = (), total_s: float = 0.0) -> None:
        self.counts = list(counts) or [0] * (len(BOUNDS) + 1)
        self.total_s = total_s

    def observe(self, seconds: float) -> None:
        self.counts[bisect_left(BOUNDS, seconds)] += 1
        self.total_s += seconds

    @property
    def count(self) -> int:
        return sum(self.counts)

    def quantile(self, share: float) -> float | None:
        """Return the duration at quantile `share` (0 to 1), or None if the histogram is empty."""
        wanted = share * self.count
        if not wanted:
            return None
        before = 0
        for place, count in enumerate(self.counts):
            if count and before + count >= wanted:
                low = BOUNDS[place - 1] if place else 0.0
                high = BOUNDS[min(place, len(BOUNDS) - 1)]
                return low + (high - low) * (wanted - before) / count
            before += count
        return BOUNDS[-1]

    def __add__(self, other: Histogram) -> Histogram:
        counts = map(sum, zip(self.counts, other.counts, strict=True))
        return Histogram(counts, self.total_s + other.total_s)

    def since(self, earlier: Histogram) -> Histogram:
        counts = [now - then for now, then in zip(self.counts, earlier.counts, strict=True)]
        if min(counts) < 0:  # the process has restarted, and its counts began at 0 again
            return self
        return Histogram(counts, self.total_s - earlier.total_s)

    def to_row(self) -> list[float]:
        """Return a list of the sum, followed by the bucket counts without trailing zeros."""
        last = max((place for place, count in enumerate(self.counts) if count), default=-1)
        return [round(self.total_s, 6), *self.counts[: last + 1]]


def histogram_from(row: Sequence[float]) -> Histogram:
    total_s, *counts = row
    return Histogram([*map(int, counts), *[0] * (len(BOUNDS) + 1 - len(counts))], total_s)
