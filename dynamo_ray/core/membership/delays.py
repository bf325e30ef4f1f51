"""Measures a member's own recurring delays: the stalls of its process, and its fsyncs.

Both are sampled at the periodic tick. slow_members.py compares the members' figures.
"""

from collections import deque

WINDOW_S = 12
REPEATS = 4  # a delay recurs if this many seconds of the window had it
START_S = 5.0  # a member that has just started loads modules and catches up
LONG_S = 1.0


class RecurringDelay:
    """The longest delay that at least `REPEATS` of the last `WINDOW_S` seconds have had."""

    def __init__(self) -> None:
        self._seconds: deque[tuple[int, float]] = deque(maxlen=WINDOW_S)

    def note(self, now: float, delay_s: float) -> None:
        """Record a delay in the second of `now`. The longest of each second counts."""
        second = int(now)
        if not self._seconds or self._seconds[-1][0] < second:
            self._seconds.append((second, delay_s))
        elif delay_s > self._seconds[-1][1]:
            self._seconds[-1] = self._seconds[-1][0], delay_s

    def ms(self, now: float) -> float | None:
        """Return the delay in milliseconds, or None if too few seconds have a measurement."""
        recent = sorted(delay for second, delay in self._seconds if second > now - WINDOW_S)
        return round(1000 * recent[-REPEATS], 1) if len(recent) >= REPEATS else None


class Stalls:
    """How late a member's periodic tick fires, again and again."""

    def __init__(self) -> None:
        self._delay = RecurringDelay()
        self._counts_from: float | None = None

    def on_tick(self, now: float, due: float) -> None:
        if self._counts_from is None:
            self._counts_from = now + START_S
        if due < self._counts_from:
            return
        late_s = max(0.0, now - due)
        if late_s >= LONG_S:  # counts twice, because few such stalls fit into the window
            self._delay.note(now - LONG_S, late_s)
        self._delay.note(now, late_s)

    def ms(self, now: float) -> float | None:
        return self._delay.ms(now)


class FsyncTimes:
    """How long the fsyncs of one log take, again and again.

    Each second counts with its mean. Its longest fsync would blame the disk for a stall of the
    process, which prolongs the fsync that is running.
    """

    def __init__(self) -> None:
        self._delay = RecurringDelay()
        self._count = 0
        self._second, self._count_before, self._total_before_s = 0, 0, 0.0
        self._waits_since: float | None = None

    def on_tick(self, now: float, count: int, total_s: float, is_waiting: bool) -> None:
        """Take the log's totals of finished fsyncs, and whether it waits for the disk now."""
        if not is_waiting:
            self._waits_since = None
        elif self._waits_since is None or count != self._count:
            self._waits_since = now
        self._count = count
        if int(now) == self._second:
            return
        if (finished := count - self._count_before) > 0:
            self._delay.note(now, (total_s - self._total_before_s) / finished)
        if self._waits_since is not None and now - self._waits_since >= LONG_S:
            self._delay.note(now, now - self._waits_since)
        self._second, self._count_before, self._total_before_s = int(now), count, total_s

    def ms(self, now: float) -> float | None:
        return self._delay.ms(now)
