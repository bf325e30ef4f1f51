"""The timer that all calls of a session share.

Nearly all calls end before their first wake-up, and starting and cancelling a timer would be a
large part of their cost.
"""

import asyncio
from collections.abc import Hashable
from contextvars import Context
from math import inf
from typing import Protocol

from dynamo_ray.core.deadlines import Deadlines


class Timed(Hashable, Protocol):
    def on_wake(self, now: float) -> None: ...


class SharedTimer:
    """Calls each item's `on_wake` once, at the loop's time that was last set for it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._due: Deadlines[Timed] = Deadlines()
        self._handle: asyncio.TimerHandle | None = None
        self._at = inf  # when `_handle` fires
        self._woken_at = -inf
        self.discard = self._due.discard

    def now(self) -> float:
        """Return the loop's time, or that of the last wake-up, which can come a little early."""
        return max(self._woken_at, self._loop.time())

    def set(self, item: Timed, at: float) -> None:
        self._due.set(item, at)
        if at < self._at:
            self._start(at)

    def _start(self, at: float) -> None:
        if self._handle is not None:
            self._handle.cancel()
        # An empty context, so that the timer does not keep a caller's context variables alive.
        self._at, self._handle = at, self._loop.call_at(at, self._wake, context=Context())

    def _wake(self) -> None:
        self._woken_at, self._at = self._at, -inf  # `set` starts no timer meanwhile
        now = self.now()
        try:
            while due := self._due.pop_due(now, 1):  # one may end another
                due[0].on_wake(now)
        finally:
            self._at = inf
            if self._due:
                self._start(self._due.earliest)
