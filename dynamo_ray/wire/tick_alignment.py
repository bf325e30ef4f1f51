"""Aligns periodic timers, so that all processes on a machine wake up at the same moments.

An idle process spends most of its CPU time on wake-ups, for its own timers and for incoming pings.
To merge them, timers fire at multiples of their interval on the machine's shared monotonic clock.
"""

from __future__ import annotations

from math import floor

from dynamo_ray import runtime


def until_next_beat(interval_s: float) -> float:
    """Return the seconds until the next multiple of `interval_s` at least half an interval away."""
    now = runtime.monotonic()
    return (floor(now / interval_s + 0.5) + 1) * interval_s - now
