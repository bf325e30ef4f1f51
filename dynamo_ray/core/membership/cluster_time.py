"""The cluster's time, by which versions are dated and expire. One wrong clock cannot move it.

Each member reads the system clocks of the nodes. Its time advances with its own monotonic clock,
and is corrected only if the clocks of most machines are earlier, or most are later. See the rule
majority-time in docs/internals/invariants.md.

Nodes on one machine share a clock, so even most clocks may jump. Data is therefore removed by the
*settled* time, which follows a jump forward only after `patience_s`. It never jumps back, because
expired values would return; it runs a little slower instead. Puts and reads use the later of the
settled time and the clocks. Exact keys use the settled time.

A frozen machine's clocks all stand still, so only other members can tell it. When a node's settled
time moves against this member's monotonic clock, all readings are outdated, and are taken again.

All times in this module are offsets: wall time minus this process's monotonic time, in seconds.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Mapping
from math import inf
from typing import Any, NamedTuple

TOLERANCE_S = 0.5  # a system clock that is this close to the cluster's time is used as it is
SLEW = 0.01  # how much slower the time runs while most clocks are behind it
PROBATION_S = 90.0  # after a whole cluster has started, its machines may still set their clocks
COMPARE_CLOCK_S = 5.0  # a node that cannot compare its clock then goes by it, to stay available


class Reading(NamedTuple):
    """The bounds of a clock's offset. They are a round trip apart, so a delay cannot mislead."""

    low: float
    high: float

    def nearest(self, offset: float) -> float:
        return min(max(offset, self.low), self.high)

    def distance(self, other: Reading) -> float:
        return max(0.0, self.low - other.high, other.low - self.high)


def readings_in(
    report: Mapping[str, Any], sent_s: float, now_s: float
) -> tuple[Reading, Reading | None]:
    """Return the system clock and the settled time in a node's reply to a request at `sent_s`."""
    clock_s, settled_s = report["clock_s"], report["settled_s"]
    settled = None if settled_s is None else Reading(settled_s - now_s, settled_s - sent_s)
    return Reading(clock_s - now_s, clock_s - sent_s), settled


class ClusterTime:
    """Estimates the cluster's time at one member."""

    def __init__(self, me: bytes, patience_s: float) -> None:
        self._me, self._patience_s = me, patience_s
        self._machines: Mapping[bytes, Hashable] = {}
        self._readings: dict[bytes, Reading] = {}
        self._settled_at: dict[bytes, Reading] = {}  # for a node that has not settled, its clock
        self._unsettled: set[bytes] = set()
        self._own = self._updated_s = 0.0
        self._least = -inf  # the time is said to be this late; it counts until most clocks are read
        self._trusts_own_s = inf  # from then on, the own clock counts as the time if no other does
        self.round = 0
        """Rises when the readings are discarded. Requests of earlier rounds no longer count."""
        self.probation_until_s = 0.0
        """Until then, the settled time follows any jump of most clocks, and nothing is removed."""
        self._current: float | None = None
        self._passed: float | None = (
            None  # most clocks, or most settled times, were at least this late
        )
        self._jump: tuple[float, float] | None = None  # its time, and the least offset since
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

    def settled_ms(self, now_s: float) -> int:
        """Return the time for exact keys. Until it has settled, that is the earlier of a split."""
        offset = next(one for one in (self.settled, self._passed, self._own) if one is not None)
        return int((now_s + offset) * 1000)

    @property
    def is_compared(self) -> bool:
        """Whether most clocks, or a node that has read them, have told this member the time."""
        return self._current is not None

    def is_known(self, now_s: float) -> bool:
        """Return whether this member may compute expiries."""
        return self.is_compared or now_s >= self._trusts_own_s

    def passed_ms(self, now_s: float) -> int:
        """Return a time that has certainly passed, for removing data, or 0 if none is known."""
        if self._passed is None or now_s < self.probation_until_s:
            return 0
        offset = self._passed if self.settled is None else min(self._passed, self.settled)
        return int((now_s + offset) * 1000)

    @property
    def machines(self) -> int:
        return len(set(self._machines.values()))

    def agreed(self) -> Reading | None:
        """Return bounds of the time if most machines' clocks agree now, even during probation."""
        if not self._has_majority:
            return None
        low, high = self._bounds(self._readings)
        near = {
            self._machines[node]
            for node, one in self._readings.items()
            if abs(one.nearest(low) - low) <= TOLERANCE_S
        }
        if 2 * len(near) <= self.machines:
            return None
        settled = low if self.settled is None else self.settled
        return Reading(min(low, settled), max(high, settled))

    def on_nodes(self, machines: Mapping[bytes, Hashable]) -> None:
        """Set the nodes whose clocks count, with the machine of each."""
        self._machines = machines
        self._readings = {node: one for node, one in self._readings.items() if node in machines}
        self._settled_at = {node: one for node, one in self._settled_at.items() if node in machines}
        self._unsettled &= machines.keys()

    def on_restart(self, now_s: float, probation_s: float) -> None:
        """Begin the probation of a node that is not new. A running node's answer ends it."""
        self.probation_until_s = now_s + min(PROBATION_S, probation_s)

    def on_serving(self, now_s: float) -> None:
        """Note that this node serves. If it reads too few clocks, it soon trusts its own."""
        self._trusts_own_s = min(self._trusts_own_s, now_s + COMPARE_CLOCK_S)

    def on_stored(self, offset: float) -> None:
        """Record a past time from this node's disk, which bounds a clock that is not compared."""
        if not self.is_compared:
            self._least = max(self._least, offset)

    def on_told(self, settled: float) -> None:
        """Record the settled time in another member's request. A delay only makes it earlier."""
        if settled > (self._own if self.offset is None else self.offset) + TOLERANCE_S:
            if self._has_majority:
                self.on_jump()
            self._least = settled

    def has_jumped(self, own: float) -> bool:
        """Return whether this member's system clock was set since the last `update`."""
        return abs(own - self._own) > TOLERANCE_S

    def on_jump(self) -> None:
        """Discard the readings, because it may be the monotonic clock that has jumped."""
        self._readings, self._settled_at, self._passed = {}, {}, None
        self.round += 1

    def on_reading(
        self, node: bytes, clock: Reading, settled: Reading | None, probation_until_s: float = 0.0
    ) -> None:
        """Record a node's system clock, and the time on which that node has settled, if any."""
        if node not in self._machines:
            return
        before = None if node in self._unsettled else self._settled_at.get(node)
        if settled and before and settled.distance(before) > TOLERANCE_S:
            self.on_jump()
            if self._me in self._machines:  # a later date shortens no lifetime, but hides values
                self._least = settled.low
        self._readings[node], self._settled_at[node] = clock, settled or clock
        (self._unsettled.discard if settled else self._unsettled.add)(node)
        # A starting member cannot tell by itself which of two clocks has jumped.
        if self.settled is None and settled is not None:
            is_right = abs(settled.nearest(self._own) - self._own) <= TOLERANCE_S
            self._current = self.settled = settled.nearest(self._own) if is_right else settled.low
            self.probation_until_s = probation_until_s

    def on_lost(self, node: bytes) -> None:
        self._readings.pop(node, None)

    def update(self, now_s: float, own: float) -> None:
        """Recompute the time from the readings, and from `own`, this member's system clock."""
        self._own = own
        if self._me in self._machines:
            self._readings[self._me] = Reading(own, own)
            settled = own if self.settled is None else self.settled
            self._settled_at[self._me] = Reading(settled, settled)
        if self._has_majority:
            self._follow_majority(now_s)
            self._least = -inf
        self.offset = self._least if self._least > own + TOLERANCE_S else None
        if self._current is not None:
            self._settle(now_s, self._current)
            settled = self._current if self.settled is None else self.settled
            self.offset = max(self._current, settled, self._least)
        self._updated_s = now_s

    @property
    def _has_majority(self) -> bool:
        return 2 * len(self._heard()) > self.machines

    def _heard(self) -> Counter[Hashable]:
        return Counter(self._machines[node] for node in self._readings)

    def _follow_majority(self, now_s: float) -> None:
        clocks = self._bounds(self._readings)
        if self.settled is not None and self._current is not None:
            others = self._bounds(self._settled_at)
            # If the clocks are split, a later settled time shows that this machine stood still.
            nodes = self._readings.keys() - self._unsettled
            latest = max([self._least, *(self._settled_at[node].low for node in nodes)])
            is_behind = latest > max(self._current, self.settled) + TOLERANCE_S
            self._current = clocks.nearest(latest if is_behind else self._current)
            if others.low > self.settled + TOLERANCE_S and len(nodes) == len(self._readings):
                self.settled = min(others.low, max(self._current, self.settled))
            self._passed = max(clocks.low, others.low)
            # No member stays ahead of the clocks on its own.
            self.settled = min(self.settled, max(self._current, others.high + TOLERANCE_S / 2))
            return
        # If the clocks are split evenly, the later time is safer: it shortens no new lifetime.
        readings = self._readings.items()
        self._current = self._majority(sorted((one.low, node) for node, one in readings))
        # Another node on this machine may know that its clock has jumped.
        if 2 * len(readings) <= len(self._machines):
            return
        self._passed, highs = clocks.low, sorted((one.high, node) for node, one in readings)
        if self._current <= self._majority(reversed(highs)) + TOLERANCE_S:
            if abs(clocks.nearest(self._own) - self._own) <= TOLERANCE_S:
                self._current = clocks.nearest(self._own)
            self.settled = self._current

    def _bounds(self, of: Mapping[bytes, Reading]) -> Reading:
        """Return an offset that most machines have passed, and one that most have not."""
        lows = sorted((of[node].low, node) for node in self._readings)
        highs = sorted((of[node].high, node) for node in self._readings)
        return Reading(self._majority(reversed(lows)), self._majority(highs))

    def _majority(self, offsets: Iterable[tuple[float, bytes]]) -> float:
        """Return the first of the nodes' `offsets` up to which they represent most machines."""
        heard, missing = self._heard(), self.machines / 2
        for offset, node in offsets:
            missing -= 1 / heard[self._machines[node]]
            if missing < -1e-9:
                return offset
        raise AssertionError("most machines have been heard")

    def _settle(self, now_s: float, current: float) -> None:
        if self.settled is None:
            return
        if now_s < self.probation_until_s:
            self.settled = current
        if current <= self.settled + 2 * TOLERANCE_S:
            slowest = self.settled - SLEW * (now_s - self._updated_s)
            self.settled, self._jump = max(current, slowest), None
            return
        began_s, least = self._jump or (now_s, current)
        self._jump = began_s, min(least, current)
        if now_s - began_s >= self._patience_s:
            self.settled, self._jump = min(least, current), None
