"""Finds late requests on a coordinator's fast path, and passes them to Python for hedging.

The C code has no timers. One timer here serves all its requests, and runs only while there are any.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from math import inf
from typing import TYPE_CHECKING

from dynamo_ray.core.coordination.hedging import Hedging
from dynamo_ray.process import runtime
from dynamo_ray.wire.event_loop import InlineTimer

if TYPE_CHECKING:
    from dynamo_ray.native._compiled import Coordinator


class LateRequests:
    """`nodes` lists the C code's nodes by index, and `end` performs the fallbacks that are due."""

    def __init__(
        self,
        compiled: Coordinator,
        ordinary: Hedging,
        exact: Hedging,
        nodes: Sequence[bytes],
        tick_s: float,
        end: Callable[[], None],
    ) -> None:
        self._compiled, self._nodes, self._tick_s, self._end = compiled, nodes, tick_s, end
        self._kinds = (False, ordinary), (True, exact)
        self._timer: asyncio.TimerHandle | InlineTimer | None = None
        self._due = inf
        self._told: list[object] = [None, None]

    def update(self) -> None:
        """Tell the C code what is late, and which nodes are slow."""
        self._compiled.overdue_after_s = self._kinds[False][1].lateness.overdue_s
        for is_exact, hedging in self._kinds:
            told = (
                hedging.lateness.usual_s,
                hedging.has_budget,
                hedging.slow,
                len(self._nodes),
            )
            if told != self._told[is_exact]:
                self._told[is_exact] = told
                if runtime.monotonic() + 2 * told[0] < self._due:  # the estimate has fallen
                    self._compiled.has_timer &= ~(1 << is_exact)
                nodes = enumerate(self._nodes if hedging.slow else ())
                indexes = tuple(index for index, node in nodes if node in hedging.slow)
                self._compiled.set_hedging(is_exact, *told[:3], indexes)

    def collect(self, now: float) -> None:
        """Pass the latencies that the C code has measured to the estimates."""
        for is_exact, hedging in self._kinds:
            requests, latencies = self._compiled.write_latencies(is_exact)
            by_node = [(self._nodes[index], took_s) for index, took_s in latencies]
            hedging.on_fast_writes(requests, by_node, now)

    def find_overdue(self, now: float) -> None:
        """Find the overdue nodes, and queue the writes that wait for them for a fallback."""
        for is_exact, hedging in self._kinds:
            waits = self._compiled.write_waits(is_exact, now, True)
            hedging.find_overdue(now, ((self._nodes[at], wait_s) for at, wait_s in waits))
            for at, _ in waits:
                if self._nodes[at] in hedging.overdue:
                    self._compiled.fall_back_if_overdue(is_exact, at, now)

    def start_timer(self) -> None:
        """Start the timer, or bring it forward, if a request could be late before it fires."""
        compiled = self._compiled
        if compiled.needs_timer & ~compiled.has_timer or (compiled.unanswered and not self._timer):
            self._set_timer(min(self._due, compiled.late_at()))

    def _cover_requests(self, due: float, now: float) -> float:
        """Tell the C code that a timer covers its next requests. Return that timer's time."""
        compiled = self._compiled
        # Under steady load the timer keeps running, because each start ends inline serving.
        compiled.has_timer, compiled.needs_timer = compiled.has_timer | compiled.needs_timer, 0
        for is_exact, hedging in self._kinds:
            if compiled.has_timer & 1 << is_exact:
                due = min(due, now + hedging.lateness.usual_s)
        return max(due, now)

    def _set_timer(self, due: float) -> None:
        now = runtime.monotonic()
        if (due := self._cover_requests(due, now)) < self._due:
            if self._timer is not None:
                self._timer.cancel()
            self._due, loop = due, asyncio.get_running_loop()
            if hasattr(loop, "call_unless_postponed"):
                self._timer = loop.call_unless_postponed(due, self._postponed, self._on_timer)
            else:
                self._timer = loop.call_later(due - now, self._on_timer)

    def _postponed(self) -> float | None:
        """Return the timer's next time, or None if `_on_timer` has more to do than to set it."""
        compiled, now = self._compiled, runtime.monotonic()
        if not compiled.needs_timer or compiled.fall_back_if_answered(now - self._tick_s):
            return None
        if (late_at := compiled.late_at()) <= now:
            return None
        compiled.has_timer = 0
        self._due = self._cover_requests(late_at, now)
        return self._due

    def _on_timer(self) -> None:
        now, due = runtime.monotonic(), self._due
        late_at = self._compiled.late_at()
        try:
            # The tick does this too, but a hung node's requests of a whole tick would block others.
            if self._compiled.fall_back_if_answered(now - self._tick_s):
                self._end()
            if late_at <= now:
                self._fall_back(now, now - due)
                late_at = self._compiled.late_at()
            if late_at <= now:  # the budget or this process's own stall has held some back
                late_at = now + min(hedging.max_lag_s for _, hedging in self._kinds)
        finally:
            if self._timer is not None:  # a request that began meanwhile may have set another
                self._timer.cancel()
            self._timer, self._due, self._compiled.has_timer = None, inf, 0
            self._set_timer(late_at)

    def _fall_back(self, now: float, lag_s: float) -> None:
        self.collect(now)  # if all nodes have become slower, nothing is late
        for is_exact, hedging in self._kinds:
            if hedging.has_budget and hedging.is_punctual(lag_s):
                waits = self._compiled.write_waits(is_exact, now)
                hedging.compare_waits(now, ((self._nodes[at], wait_s) for at, wait_s in waits))
        self.update()
        for is_exact, hedging in self._kinds:
            if hedging.is_punctual(lag_s):
                most = hedging.max_fallbacks
                hedging.on_fallbacks(self._compiled.fall_back_to_hedge(is_exact, now, most))
        self._end()
