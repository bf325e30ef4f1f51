"""Starts at most one TLS handshake per event loop iteration.

A handshake takes milliseconds of CPU time, so many at once, as after a restart, could all time out.
Staggering them lets the first ones finish early, and lets the loop handle messages in between.
"""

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


class AttemptLimit:
    """Lets `most` tasks in at a time. Unlike a Semaphore, it keeps no reference to a loop."""

    def __init__(self, most: int) -> None:
        self.last_error: type[BaseException] | None = None  # with which a task has left
        self._free = most
        self._waiting: deque[asyncio.Future[None]] = deque()

    @property
    def is_full(self) -> bool:
        return not self._free

    async def __aenter__(self) -> None:
        if self._free:
            self._free -= 1
            return
        self._waiting.append(turn := asyncio.get_running_loop().create_future())
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():  # it had just been given a place
                self._pass_on()
            raise

    async def __aexit__(self, error: type[BaseException] | None, *_: object) -> None:
        self.last_error = error
        self._pass_on()

    def _pass_on(self) -> None:
        while self._waiting:
            if not (first := self._waiting.popleft()).done():
                first.set_result(None)
                return
        self._free += 1
