"""Rate limits that keep background work from slowing down client requests (Dynamo §6.5).

Local work runs in short slices. The pause after each slice enforces three limits:

- Throughput: 32 MiB/s.
- CPU time: 25% of one core.
- Wall time spent in slices, including waits for I/O: 50%.

Background requests to other nodes are limited in bytes per second, and in the fraction of time
spent waiting for replies. If either node is busy, replies are slow, so fewer requests are sent.
"""

from __future__ import annotations

from math import ceil

from dynamo_ray.core.settings import MIB

BYTES_PER_SECOND = 32 * MIB
PAUSE_PER_CPU_S = 3.0
MAX_PAUSE_S = 1.0
REPAIR_SHARE = 0.25
TRANSFER_SHARE = 1.0  # divided among the sources that use the same machine (contention.py)
NEVER = -(1 << 62)


def pause_after(took_s: float, cpu_s: float, size: int) -> float:
    """Return how many seconds to pause after a slice of background work.

    The slice took `took_s` seconds, used `cpu_s` seconds of CPU and processed `size` bytes.
    """
    rest = max(took_s, PAUSE_PER_CPU_S * cpu_s, size / BYTES_PER_SECOND - took_s)
    return min(MAX_PAUSE_S, rest)


class RateLimiter:
    """A rate limiter for background requests to other nodes.

    Requests may transfer `bytes_per_s` bytes per second, and may be in flight for the fraction
    `share` of the time. Up to `burst_ms` of unused time can be saved for a later burst.
    """

    def __init__(self, bytes_per_s: int, share: float, burst_ms: int = 1000) -> None:
        assert 0 < share <= 1
        self._bytes_per_s = bytes_per_s
        self._share = share
        self._burst_ms = burst_ms
        self._bytes = 0.0
        self._next_send_ms: float = NEVER  # when the next request may be sent
        self._now_ms = NEVER

    def on_tick(self, now_ms: int, share: float | None = None) -> None:
        passed_s = min(1.0, (now_ms - self._now_ms) / 1000)
        self._bytes = min(self._bytes_per_s, self._bytes + self._bytes_per_s * passed_s)
        self._now_ms = now_ms
        if share is not None:
            if self._next_send_ms > now_ms:
                self._next_send_ms = now_ms + (self._next_send_ms - now_ms) * self._share / share
            self._share = share

    def spend(self, size: int, took_ms: int = 0) -> None:
        assert size >= 0
        self._bytes -= size
        if took_ms:
            took = min(took_ms, MAX_PAUSE_S * 1000)
            began_ms = max(self._next_send_ms, self._now_ms - took - self._burst_ms)
            self._next_send_ms = began_ms + took / self._share

    def allows(self, is_urgent: bool) -> bool:
        """Return whether another request may be sent now. Urgent ones obey only the byte limit."""
        return self._bytes > 0 and (is_urgent or self._next_send_ms <= self._now_ms)

    @property
    def delay_ms(self) -> int:
        bytes_ms = -self._bytes * 1000 / self._bytes_per_s
        return max(1, ceil(max(self._next_send_ms - self._now_ms, bytes_ms)))
