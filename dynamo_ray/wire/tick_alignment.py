"""Aligns the periodic timers of a process with each other, and apart from those of other members.

An idle process spends most of its CPU time on waking up, so one wake-up should serve all its
timers. But if all members of a machine woke at once, a request would wait for all their ticks.
Timers therefore fire at multiples of their interval on the monotonic clock, plus a member's phase.
"""

from __future__ import annotations

from math import floor

from dynamo_ray.process import runtime

GOLDEN = 0.6180339887  # any number of its multiples is spread evenly between 0 and 1


def phase_of(name: str, is_node: bool) -> float:
    """Return the fraction of a tick by which the timers of a member such as "n7" are shifted."""
    number = int("".join(filter(str.isdecimal, name)) or 0)
    return (2 * number + is_node) * GOLDEN % 1


def until_next_tick(interval_s: float, phase_s: float = 0.0) -> float:
    """Return the seconds until the monotonic clock is `phase_s` past a multiple of `interval_s`.

    If that is less than half an interval away, the multiple after it is used.
    """
    now = runtime.monotonic() - phase_s
    return (floor(now / interval_s + 0.5) + 1) * interval_s - now
