"""Per-key locks that serialize `update` calls within a process.

The locks are only an optimization: without them, concurrent updates of a key would create siblings,
but no write would be lost. So a lock may safely expire, and does so after HOLD_S seconds.

Any thread can acquire a free lock or release one, because both use only atomic dict operations
(background.py says why). Waiting for a held lock needs the event loop.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Any, TypeVar

from dynamo_ray.process import runtime

T = TypeVar("T")
HOLD_S = 5.0


class UpdateLock:
    """An in-process lock on a key, for one `update` call. `end` is safe even if it is not held."""

    __slots__ = ("_turns", "has_ended", "key", "taken_at")

    def __init__(self, turns: UpdateQueue, key: bytes) -> None:
        self._turns = turns
        self.key = key
        self.has_ended = False
        self.taken_at = runtime.monotonic()

    def try_take(self) -> bool:
        """Acquire the lock unless another update holds or awaits it. Return True on success."""
        return self._turns.try_take(self)

    async def take(self, timeout_s: float | None) -> None:
        """Wait up to `timeout_s` for the lock. On a time-out, the update proceeds unlocked."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._turns.enqueue(self)
        except TimeoutError:
            pass
        except BaseException:  # the lock may have been granted at the same moment
            self.end()
            raise

    def end(self) -> None:
        self.has_ended = True
        self._turns.release(self)

    def __enter__(self) -> UpdateLock:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()


class SyncUpdateLock:
    """A context manager that holds the per-key lock of an `update` for a synchronous caller."""

    # The lock is released even if KeyboardInterrupt leaves the block while it is being acquired.

    def __init__(self) -> None:
        self._turn: UpdateLock | None = None
        self._has_exited = False

    async def begin(self, begin: Callable[..., Awaitable[tuple[UpdateLock, T]]], *args: Any) -> T:
        """Lock and read a key by awaiting `begin(*args)`, and return what was read.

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
            self._turn.end()


class UpdateQueue:
    """The per-key locks of `update` calls, each with a FIFO queue of the waiting calls."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._holders: dict[bytes, UpdateLock] = {}
        # Only the event loop changes these two.
        self._waiting: dict[bytes, deque[tuple[UpdateLock, asyncio.Future[None]]]] = {}
        self._expiries: dict[bytes, asyncio.TimerHandle] = {}

    async def take(self, key: bytes, timeout_s: float | None = None) -> UpdateLock:
        """Acquire the lock that serializes the updates of `key`; see `UpdateLock.take`."""
        lock = UpdateLock(self, key)
        if not lock.try_take():
            await lock.take(timeout_s)
        return lock

    def try_take(self, lock: UpdateLock) -> bool:
        return lock.key not in self._waiting and self._holders.setdefault(lock.key, lock) is lock

    def enqueue(self, lock: UpdateLock) -> asyncio.Future[None]:
        granted: asyncio.Future[None] = self.loop.create_future()
        waiting = self._waiting.setdefault(lock.key, deque())
        waiting.append((lock, granted))
        if len(waiting) == 1:  # another thread may have ended its lock before it could see this one
            self._grant(lock.key)
        return granted

    def release(self, lock: UpdateLock) -> None:
        if self._holders.get(lock.key) is lock:
            self._holders.pop(lock.key, None)
        if lock.key in self._waiting:
            with contextlib.suppress(RuntimeError):  # the loop is closed, so no update is waiting
                self.loop.call_soon_threadsafe(self._grant, lock.key, context=Context())

    def _grant(self, key: bytes) -> None:
        """Give the key's lock to the first waiter or, if it is held, set a timer to revoke it."""
        if (expiry := self._expiries.pop(key, None)) is not None:
            expiry.cancel()
        waiting = self._waiting.get(key)
        while waiting:
            lock, granted = waiting[0]
            if not granted.done():
                holder = self._holders.setdefault(key, lock)
                if holder is not lock:
                    left_s = max(0.0, holder.taken_at + HOLD_S - runtime.monotonic())
                    self._expiries[key] = self.loop.call_later(
                        left_s, holder.end, context=Context()
                    )
                    return
                lock.taken_at = runtime.monotonic()
                granted.set_result(None)
                if lock.has_ended:  # its thread was interrupted
                    self._holders.pop(key, None)
            waiting.popleft()
        self._waiting.pop(key, None)
