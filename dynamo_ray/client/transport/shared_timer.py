"""One timer for all requests of a session, until they have waited long enough to need their own.

Nearly all requests end before that, and starting and cancelling a timer is a large part of their
cost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Protocol

MAX_WAIT_S = 0.05
EARLY = 0.5  # a request that has waited this share of the time leaves too, which saves wake-ups


class Timed(Protocol):
    sent_at: float

    def start_timer(self) -> None: ...


class SharedTimer:
    """Calls `start_timer` of each request that is still here after at most `wait_s()` seconds."""

    def __init__(self, wait_s: Callable[[], float]) -> None:
        self._wait_s = wait_s
        self._requests: dict[Timed, None] = {}  # the oldest first
        self._is_running = False

    def add(self, request: Timed) -> None:
        self._requests[request] = None
        if not self._is_running:
            self._check()

    def remove(self, request: Timed) -> None:
        del self._requests[request]

    def _check(self) -> None:
        loop, wait_s = asyncio.get_running_loop(), min(MAX_WAIT_S, self._wait_s())
        now, self._is_running = loop.time(), False
        for request in tuple(self._requests):
            if now < request.sent_at + EARLY * wait_s:
                self._is_running = True
                loop.call_later(request.sent_at + wait_s - now, self._check, context=Context())
                return
            self.remove(request)
            request.start_timer()
