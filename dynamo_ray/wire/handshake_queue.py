"""Starts at most one TLS handshake per event loop iteration.

A handshake takes milliseconds of CPU time, so many at once, as after a restart, could all time out.
Staggering them lets the first ones finish early, and lets the loop handle messages in between.
"""

from __future__ import annotations

import asyncio
from collections import deque


class HandshakeQueue:
    __slots__ = ("_waiting",)

    def __init__(self) -> None:
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def turn(self) -> None:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        self._waiting.append(future)
        if len(self._waiting) == 1:
            loop.call_soon(self._next, loop)
        await future

    def _next(self, loop: asyncio.AbstractEventLoop) -> None:
        while self._waiting:
            first = self._waiting.popleft()
            if not first.done():  # it is done if its task was cancelled
                first.set_result(None)
                break
        if self._waiting:
            loop.call_soon(self._next, loop)
