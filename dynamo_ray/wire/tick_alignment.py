"""Aligns periodic timers, so that all processes on a machine wake up at the same moments.

An idle process spends most of its CPU time on waking up, for its own timers and for pings from
other processes. If these events coincide, one wake-up serves them all. Timers therefore fire at
multiples of their interval on the monotonic clock, which all processes on a machine share.
"""

from __future__ import annotations

from math import floor

from dynamo_ray.process import runtime


def until_next_tick(interval_s: float) -> float:
    """Return the seconds until the monotonic clock next reaches a multiple of `interval_s`.

    If that is less than half an interval away, the multiple after it is used.
    """
    now = runtime.monotonic()
    return (floor(now / interval_s + 0.5) + 1) * interval_s - now
