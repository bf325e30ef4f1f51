"""Per-key locks that serialize `update` calls within a process.

The locks are only an optimization: without them, concurrent updates of a key would create siblings,
but no write would be lost. So a lock may safely expire, and does so after HOLD_S seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import Context
from types import TracebackType
from typing import Any, TypeVar

T = TypeVar("T")
HOLD_S = 5.0


class UpdateLock:
    __slots__ = ("_key", "_timer", "_turns")

    def __init__(self, turns: UpdateQueue, key: bytes) -> None:
        self._turns = turns
        self._key = key
        self._timer: asyncio.TimerHandle | None = turns.loop.call_later(
            HOLD_S, self.end, context=Context()
        )

    def end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._turns.release(self._key)

    def end_soon(self) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed, so no update is waiting
            self._turns.loop.call_soon_threadsafe(self.end)

    def __enter__(self) -> UpdateLock:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.end()


class SyncUpdateLock:
    """A context manager that holds the per-key lock of an `update` for a synchronous caller."""

    # The lock is released even if KeyboardInterrupt leaves the block while it is being acquired.

    def __init__(self) -> None:
        self._turn: UpdateLock | None = None
        self._has_exited = False

    async def begin(self, begin: Callable[..., Awaitable[tuple[UpdateLock, T]]], *args: Any) -> T:
        """Run the coroutine function `begin`, which locks and reads a key; return what it read.

        The key stays locked against other updates until this object's `with` block exits.
        """
        self._turn, found = await begin(*args)
        if self._has_exited:
            self._turn.end()
        return found

    def __enter__(self) -> SyncUpdateLock:
        return self

    def __exit__(self, *_: object) -> None:
        self._has_exited = True
        if self._turn is not None:
            self._turn.end_soon()


class UpdateQueue:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._waiting: dict[bytes, deque[asyncio.Future[None]]] = {}

    async def take(self, key: bytes, timeout_s: float | None = None) -> UpdateLock:
        """Acquire the lock that serializes the updates of `key`.

        If it is not free within `timeout_s`, return a dummy lock, so that the update runs anyway.
        """
        waiting = self._waiting.get(key)
        if waiting is None:
            self._waiting[key] = deque()
            return UpdateLock(self, key)
        mine: asyncio.Future[None] = self.loop.create_future()
        waiting.append(mine)
        try:
            async with asyncio.timeout(timeout_s):
                await mine
        except TimeoutError:
            if mine.done() and not mine.cancelled():
                return UpdateLock(self, key)
            return await UpdateQueue(self.loop).take(key)
        except asyncio.CancelledError:
            if mine.done() and not mine.cancelled():  # the lock was granted at the same moment
                self.release(key)
            raise
        return UpdateLock(self, key)

    def release(self, key: bytes) -> None:
        waiting = self._waiting[key]
        while waiting:
            following = waiting.popleft()
            if not following.done():
                following.set_result(None)
                return
        del self._waiting[key]
