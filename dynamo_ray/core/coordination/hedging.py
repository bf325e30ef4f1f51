"""Hedging at a coordinator: times the calls to nodes, so that another owner can replace a late one.

core/lateness.py says when a call is late. A small write is hedged then, within a budget. Any write
is hedged once its node is *overdue*. Times are in seconds of the coordinator's monotonic time.

Calls make a node *slow* only if a second one is late, which was sent within 2 s after the first
delay, or if half of the budget is spent. A timer that itself fires late is repeated, because the
answer may be waiting unread. A timer for each request would cost more than the hedges, so a busy
coordinator postpones its one timer, without ending inline serving.

A node drops a mint that it cannot begin before the mint is late, or overdue if it cannot be hedged
sooner (`_drop_s` in coordinator.py). That keeps duplicates rare. The details are:

- The node gets 2 ms more for each key of the request beyond 8, or it would drop all of a sudden
  load. If the coordinator has more requests in progress than that, their number counts instead.
- If the node's refusal arrives before the hedge, the same node is asked again, without such a
  limit.
- If the puts without a ticket in one batch repeat keys more than 8 times, the batch is hedged only
  when it is overdue. Its duplicates would use up those keys' room for siblings.

A get of a large value is hedged regardless of the budget. The value's size extends the wait only
while the node keeps sending, and at most to half the timeout. A read of clocks is timed like the
put that it begins, but needs no budget, because it has asked all owners already.
"""

from collections.abc import Callable, Iterable, Iterator
from heapq import heappop, heappush
from math import inf
from typing import NamedTuple

from dynamo_ray.core.lateness import LATE_S_PER_BYTE, HedgeBudget, Lateness

BURST = 200
# A timer that fires later than this share of the usual wait shows that the coordinator itself has
# stalled. The reply may then be waiting unread, or the node may have shared the stall.
MAX_LAG = 0.5

SilenceOf = Callable[[bytes], float]


class _Call(NamedTuple):
    node: bytes
    sent_at: float
    size: int
    needs_budget: bool = True

    def wait_s(self, now: float) -> float:
        """Return the call's age, less the time that is allowed for its size."""
        return now - self.sent_at - self.size * LATE_S_PER_BYTE


def _longest_waits_s(
    calls: Iterable[_Call], others: Iterable[tuple[bytes, float]], now: float
) -> dict[bytes, float]:
    longest_s = dict(others)
    for call in calls:
        longest_s[call.node] = max(longest_s.get(call.node, 0.0), call.wait_s(now))
    return longest_s


class Hedging:
    """The timing of a coordinator's calls for one kind of keys.

    lateness      what is late, and which nodes are slow
    budget        how many late calls may be hedged now. `hedged_writes` counts the hedges so far
    overdue       the nodes that were overdue at the last tick, at `overdue_factor` times the wait
    _behind       the nodes that may lack writes, which are asked last like the slow ones
    _open         the small calls, whose answers show what is usual
    _timers       a heap of (time, call), for when those are late. Ended calls are skipped
    _writes       the open writes of any size, for which a node can become overdue
    _compared_at  when the waits of the open calls last went into `lateness`
    """

    def __init__(self, overdue_factor: int = 1) -> None:
        self._overdue_factor = overdue_factor
        self._behind: frozenset[bytes] = frozenset()
        self.overdue: list[bytes] = []
        self._writes: dict[int, _Call] = {}
        self.lateness: Lateness[bytes] = Lateness()
        self.budget = HedgeBudget(BURST)
        self.hedged_writes = 0
        self._open: dict[int, _Call] = {}
        self._timers: list[tuple[float, int]] = []
        self._compared_at = -inf

    @property
    def slow(self) -> frozenset[bytes]:
        """The nodes to ask last."""
        return self.lateness.slow | self._behind if self._behind else self.lateness.slow

    def on_behind(self, nodes: frozenset[bytes]) -> None:
        """Ask these nodes last from now on, like the slow ones, because they may lack writes."""
        self._behind = nodes

    @property
    def has_budget(self) -> bool:
        return self.budget.left >= 1

    @property
    def max_lag_s(self) -> float:
        return MAX_LAG * self.lateness.usual_s

    def on_sent(
        self, call: int, node: bytes, now: float, size: int, needs_budget: bool = True
    ) -> None:
        """Begin to measure a call of `size` bytes."""
        self._open[call] = _Call(node, now, size, needs_budget)

    def on_write(self, call: int, node: bytes, now: float, size: int) -> None:
        """Note a write of `size` bytes, for which its node can become overdue."""
        self._writes[call] = _Call(node, now, size)

    def is_measured(self, call: int) -> bool:
        return call in self._open

    def sent_at(self, call: int) -> float:
        return self._open[call].sent_at

    def start_timer(self, call: int, factor: int = 1) -> float:
        """Make `late` return a measured call once it is late. Return the seconds until then."""
        node, sent_at, size, *_ = self._open[call]
        late_s = factor * self.lateness.late_s(node, size)
        self.budget.requests += 1
        heappush(self._timers, (sent_at + late_s, call))
        return late_s

    def on_answer(self, call: int, now: float) -> None:
        if (sent := self._open.pop(call, None)) is not None:
            self.lateness.on_answer(sent.node, now - sent.sent_at, now, sent.size)

    def on_end(self, call: int) -> None:
        self._open.pop(call, None)
        self._writes.pop(call, None)

    def on_heard(
        self, node: bytes, at: float, round_trip_s: float | None, incarnation: bytes
    ) -> bool:
        """Note a sign of life from `node`. Return whether its ping has changed its distance."""
        self.lateness.on_heard(node, at)
        if round_trip_s is None or not self.lateness.on_round_trip(node, round_trip_s, incarnation):
            return False
        self._avoid_congested(at)  # before a write takes the congestion for distance
        return True

    def on_tick(self, now: float) -> None:
        self._avoid_congested(now)
        self.lateness.on_tick(now)
        self.budget.on_tick(now)

    def find_overdue(self, now: float, others: Iterable[tuple[bytes, float]] = ()) -> None:
        """Update `overdue` before a tick. `others` are the fast path's waits: (node, seconds)."""
        waits_s = _longest_waits_s(self._writes.values(), others, now)
        self.overdue = self.lateness.overdue(waits_s, self._overdue_factor)
        for node in self.overdue:
            self.lateness.on_late(node, now)

    def overdue_calls(self, now: float) -> list[int]:
        """Return the writes that are late at the overdue nodes."""
        late_s = {node: self.lateness.late_s(node) for node in self.overdue}
        writes = self._writes.items() if late_s else ()
        return [call for call, sent in writes if sent.wait_s(now) > late_s.get(sent.node, inf)]

    def on_read_overdue(self, node: bytes, now: float) -> None:
        """Keep an overdue node slow until the copies of the put that follows can be overdue too."""
        lateness = self.lateness
        if node in lateness.slow:
            lateness.on_late(node, now + lateness.late_s(node) + lateness.overdue_s)

    def _avoid_congested(self, now: float) -> None:
        # Writes that cannot be hedged would time out behind a link that is slow but not silent.
        for node in self.lateness.congested():
            self.lateness.on_late(node, now)

    def late(self, now: float) -> Iterator[int]:
        """Yield the calls that are late, for as long as the budget allows hedging them."""
        while self._timers and self._timers[0][0] <= now:
            due, call = heappop(self._timers)
            if (sent := self._open.get(call)) is None:
                continue
            may_hedge = self.has_budget or not sent.needs_budget
            if may_hedge and now > self._compared_at + self.max_lag_s / 2:
                self.compare_waits(now)
            late_at = sent.sent_at + self.lateness.late_s(sent.node, sent.size)
            if late_at > now:  # the other nodes have become slower too
                self.postpone(call, late_at)
            elif now - due > self.max_lag_s:
                self.postpone(call, now + self.max_lag_s)
            elif not may_hedge:
                self.postpone(call, now + max(self.max_lag_s, now - sent.sent_at))
            else:
                yield call

    def compare_waits(self, now: float, others: Iterable[tuple[bytes, float]] = ()) -> None:
        """Update the estimate from the open calls, and from the fast path's (node, seconds)."""
        self._compared_at = now
        self.lateness.on_waits(_longest_waits_s(self._open.values(), others, now), now)

    def postpone(self, call: int, until: float) -> None:
        heappush(self._timers, (until, call))

    def on_hedged(self, call: int, now: float) -> None:
        """Record that another owner was asked, because `call` is late."""
        if self._open[call].needs_budget:
            assert self.has_budget
            self.hedged_writes += 1
            self.budget.spend()
        self._on_delay(self._open[call], now)

    def _on_delay(self, sent: _Call, now: float) -> None:
        if self.budget.left < BURST / 2:  # too little for hedging the node's next calls as well
            self.lateness.on_late(sent.node, now)
        else:
            self.lateness.on_delay(sent.node, sent.sent_at, now)

    def wakes_at(self) -> float | None:
        while self._timers and self._timers[0][1] not in self._open:
            heappop(self._timers)
        return self._timers[0][0] if self._timers else None

    # ---- requests on the fast path

    def on_fast_writes(
        self, requests: int, latencies: Iterable[tuple[bytes, float]], now: float
    ) -> None:
        """Count the C code's `requests`, and learn from its `latencies`: (node, seconds)."""
        self.budget.requests += requests
        for node, took_s in latencies:
            self.lateness.on_answer(node, took_s, now)

    def is_punctual(self, lag_s: float) -> bool:
        """Return whether a timer that has fired `lag_s` late may blame the nodes for a delay."""
        return lag_s <= self.max_lag_s

    @property
    def max_fallbacks(self) -> int:
        """The number of late requests that the C code may pass to Python now, to be hedged."""
        # A fallback is costly even if the answer arrives before the hedge, so both count.
        return int(self.budget.left / 2)

    def on_fallbacks(self, count: int) -> None:
        self.budget.spend(count)
