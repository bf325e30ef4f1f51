"""Aligns the pings of all processes on a machine, and keeps their ticks apart.

A process spends most of the CPU time of a ping on waking up. If all pings coincide, one wake-up
serves them all, so they fire at multiples of their interval on the machine's monotonic clock. A
tick takes much longer, and a request should not wait for those of all members, so each has a phase.
"""

from __future__ import annotations

from math import floor

from dynamo_ray.process import runtime

GOLDEN = 0.6180339887  # any number of its multiples is spread evenly between 0 and 1


def phase_of(name: str, is_node: bool) -> float:
    """Return the fraction of a tick by which the ticks of a member such as "n7" are shifted."""
    number = int("".join(filter(str.isdecimal, name)) or 0)
    return (2 * number + is_node) * GOLDEN % 1


def until_next_tick(interval_s: float, phase_s: float = 0.0) -> float:
    """Return the seconds until the monotonic clock is `phase_s` past a multiple of `interval_s`.

    If that is less than half an interval away, the multiple after it is used.
    """
    now = runtime.monotonic() - phase_s
    return (floor(now / interval_s + 0.5) + 1) * interval_s - now
