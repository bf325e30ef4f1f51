"""The cluster's time, by which versions are dated and expire. One wrong clock cannot move it.

Each member reads the system clocks of the nodes. Its time advances with its own monotonic clock,
and is corrected only if the clocks of most machines are earlier, or most are later. See the rule
majority-time in docs/internals/invariants.md.

Nodes on one machine share a clock, so even most clocks may jump. For `patience_s` after that, both
the old and the new time count: puts and reads use the later one, and removals the earlier one.

All times in this module are offsets: wall time minus this process's monotonic time, in seconds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Mapping
from typing import NamedTuple

TOLERANCE_S = 0.5  # a system clock that is this close to the cluster's time is used as it is


class Reading(NamedTuple):
    """The bounds of a clock's offset. They are a round trip apart, so a delay cannot mislead."""

    low: float
    high: float

    def nearest(self, offset: float) -> float:
        return min(max(offset, self.low), self.high)


class ClusterTime:
    """One member's estimate of the cluster's time."""

    def __init__(self, me: bytes, patience_s: float) -> None:
        self._me, self._patience_s = me, patience_s
        self._machines: Mapping[bytes, Hashable] = {}
        self._readings: dict[bytes, Reading] = {}
        self._own = 0.0
        self._current: float | None = None
        self._passed: float | None = None  # most clocks were at least this late
        self._jump: tuple[float, Reading] | None = None  # its time, and the offsets since
        self.settled: float | None = None
        """The offset without recent jumps, or None until most clocks have agreed."""
        self.offset: float | None = None
        """The offset for puts and reads, or None while too few clocks are known."""

    def wall_ms(self, system_ms: int, now_s: float) -> int:
        """Return the time for puts and reads, given the system clock and the monotonic clock."""
        if self.offset is None:
            return system_ms
        agreed_ms = (now_s + self.offset) * 1000
        return system_ms if abs(system_ms - agreed_ms) <= TOLERANCE_S * 1000 else int(agreed_ms)

    def passed_ms(self, now_s: float) -> int:
        """Return a time that has certainly passed, for removing data, or 0 if none is known."""
        if self._passed is None:
            return 0
        offset = self._passed if self.settled is None else min(self._passed, self.settled)
        return int((now_s + offset) * 1000)

    def on_nodes(self, machines: Mapping[bytes, Hashable]) -> None:
        """Set the nodes whose clocks count, with the machine of each."""
        self._machines = machines
        self._readings = {node: one for node, one in self._readings.items() if node in machines}

    def has_jumped(self, own: float) -> bool:
        """Return whether this member's system clock was set since the last `update`."""
        return abs(own - self._own) > TOLERANCE_S

    def on_reading(self, node: bytes, clock: Reading, settled: Reading | None) -> None:
        """Record a node's system clock, and the time on which that node has settled, if any."""
        if node not in self._machines:
            return
        self._readings[node] = clock
        # A starting member cannot tell by itself which of two clocks has jumped.
        if self.settled is None and settled is not None:
            is_right = abs(settled.nearest(self._own) - self._own) <= TOLERANCE_S
            self._current = self.settled = settled.nearest(self._own) if is_right else settled.low

    def on_lost(self, node: bytes) -> None:
        self._readings.pop(node, None)

    def update(self, now_s: float, own: float) -> None:
        """Recompute the time from the readings, and from `own`, this member's system clock."""
        self._own = own
        if self._me in self._machines:
            self._readings[self._me] = Reading(own, own)
        if 2 * len(self._heard()) > len(set(self._machines.values())):
            self._follow_majority()
        if self._current is not None:
            self._settle(now_s, self._current)
            self.offset = max(
                self._current, self._current if self.settled is None else self.settled
            )

    def _heard(self) -> Counter[Hashable]:
        return Counter(self._machines[node] for node in self._readings)

    def _follow_majority(self) -> None:
        lows = sorted((one.low, node) for node, one in self._readings.items())
        highs = sorted((one.high, node) for node, one in self._readings.items())
        bounds = Reading(self._majority(reversed(lows)), self._majority(highs))
        if self.settled is not None and self._current is not None:
            self._current, self._passed = bounds.nearest(self._current), bounds.low
            return
        # If the clocks are split evenly, the later time is safer: it shortens no new lifetime.
        self._current = self._majority(lows)
        if 2 * len(self._readings) <= len(self._machines):
            return  # another node on this machine may know that its clock has jumped
        self._passed = bounds.low
        if self._current <= self._majority(reversed(highs)) + TOLERANCE_S:
            if abs(bounds.nearest(self._own) - self._own) <= TOLERANCE_S:
                self._current = bounds.nearest(self._own)
            self.settled = self._current

    def _majority(self, offsets: Iterable[tuple[float, bytes]]) -> float:
        """Return the first of the nodes' `offsets` up to which they represent most machines."""
        heard, missing = self._heard(), len(set(self._machines.values())) / 2
        for offset, node in offsets:
            missing -= 1 / heard[self._machines[node]]
            if missing < -1e-9:
                return offset
        raise AssertionError("most machines have been heard")

    def _settle(self, now_s: float, current: float) -> None:
        if self.settled is None:
            return
        if abs(current - self.settled) <= 2 * TOLERANCE_S:
            self.settled, self._jump = current, None
            return
        began_s, seen = self._jump or (now_s, Reading(current, current))
        seen = Reading(min(seen.low, current), max(seen.high, current))
        self._jump = began_s, seen
        if now_s - began_s >= self._patience_s:
            self.settled, self._jump = seen.nearest(self.settled), None
