"""Aligns the pings of all processes on a machine, and keeps their ticks apart.

A process spends most of the CPU time of a ping on waking up. If all pings coincide, one wake-up
serves them all, so they fire at multiples of their interval on the machine's monotonic clock. A
tick takes much longer, and a request should not wait for those of all members, so each has a phase.
On an overloaded machine the ticks coincide too, because each of them holds up all requests.
"""

from math import floor

from dynamo_ray.process import runtime

GOLDEN = 0.6180339887  # any number of its multiples is spread evenly between 0 and 1
# Ticks come a little early, or they could always miss a stall with a round period, such as that of
# a CPU limit.
DRIFT = 0.97
PINGS_AT_ONCE = 12  # all pings of a large cluster would hold up requests for milliseconds
SAMPLE_TICKS = 8
OVERLOADED = 0.25  # the share of the time that a member waits for a processor


class TickSchedule:
    """Decides when a member's next tick is due. `phase` is a fraction of a tick."""

    def __init__(self) -> None:
        self.phase = 0.0
        self._ticks = 0
        self._sample: tuple[float, float] | None = None
        self._is_overloaded = False

    def wait_s(self, tick_s: float) -> float:
        """Return the seconds until the next tick. Call this once per tick."""
        self._ticks = (self._ticks + 1) % SAMPLE_TICKS
        if self._ticks == 0:  # this tick always drifts, because a CPU limit looks like overload
            now, waited_s = runtime.monotonic(), runtime.thread_times_s()[1]
            then, before_s = self._sample or (now, waited_s)
            self._is_overloaded = waited_s - before_s > OVERLOADED * (now - then)
            self._sample = now, waited_s
        elif self._is_overloaded:
            return until_next_tick(tick_s)
        return until_next_tick(tick_s * DRIFT, self.phase * tick_s)


def phase_of(name: str, is_node: bool) -> float:
    """Return the fraction of a tick by which the ticks of a member such as "n7" are shifted."""
    number = int("".join(filter(str.isdecimal, name)) or 0)
    return (2 * number + is_node) * GOLDEN % 1


def ping_phase(index: int) -> float:
    """Return the fraction of an interval by which a member shifts the pings to one of its peers."""
    return index // PINGS_AT_ONCE * GOLDEN % 1


def until_next_tick(interval_s: float, phase_s: float = 0.0) -> float:
    """Return the seconds until the monotonic clock is `phase_s` past a multiple of `interval_s`.

    If that is less than half an interval away, the multiple after it is used.
    """
    now = runtime.monotonic() - phase_s
    return (floor(now / interval_s + 0.5) + 1) * interval_s - now
