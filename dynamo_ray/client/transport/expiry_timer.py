"""A timer that times out operations while they wait in a client's queue."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context

STALL_S = 0.05  # a timer that fires this late indicates that the event loop was blocked
STALL_GRACE_S = 0.5


class ExpiryTimer:
    """A one-shot timer that calls `expire` at a deadline. `ends_at()` gives the current deadline.

    After a stall of the event loop, `expire` is delayed so that received replies are handled first.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        ends_at: Callable[[], float],
        expire: Callable[[], None],
    ) -> None:
        self._loop, self._ends_at, self._expire = loop, ends_at, expire
        self._wait_until(ends_at())

    def cancel(self) -> None:
        self._handle.cancel()

    def _wait_until(self, due: float, stall_s: float = STALL_S) -> None:
        due = max(due, self._loop.time() + 0.001)
        # An empty context, so that the timer does not keep a caller's context variables alive.
        self._handle = self._loop.call_at(due, self._on_due, due, stall_s, context=Context())

    def _on_due(self, due: float, stall_s: float) -> None:
        now = self._loop.time()
        if now > due + stall_s:
            # Double the tolerance, so that a loop that is always busy still times out eventually.
            self._wait_until(now + STALL_GRACE_S, 2 * stall_s)
        elif (ends_at := self._ends_at()) > now:
            self._wait_until(ends_at)
        else:
            self.cancel()  # the handle refers back to this timer
            self._expire()
