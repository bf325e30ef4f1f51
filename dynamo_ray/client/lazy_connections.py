"""The connections of a client that connects at its first call, one for each event loop."""

import asyncio
import os
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import suppress
from typing import Any

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.blocking.background import CLOSED
from dynamo_ray.errors import ClosedError, OperationTimeoutError
from dynamo_ray.process import forks

MIN_CONNECT_S = 1.0  # minimum time allowed for connecting, even if a call's time-out is shorter
CLOSE_S = 1.0  # for the calls in flight when an event loop ends

Opener = Callable[[], Coroutine[Any, Any, AsyncClient]]


def not_connected_error(limit_s: float | None) -> OperationTimeoutError:
    after = "" if limit_s is None else f" after {limit_s:g} s"
    return OperationTimeoutError(
        0,
        0,
        False,
        f"the client timed out connecting to its cluster{after} (check with `dynamo-ray "
        "status` that the cluster is running, or pass a longer timeout_s)",
    )


class LoopConnection:
    """The connection of one event loop. It closes when that loop ends, or when it is dropped."""

    def __init__(self, opener: Opener) -> None:
        self.client: AsyncClient | None = None  # None until connected
        self._opener = opener
        self._loop = asyncio.get_running_loop()
        self._opening: asyncio.Task[AsyncClient] | None = None
        self._closer: AsyncGenerator[None] | None = None
        self._callers = 0  # those that wait for `_opening`
        self._is_closed = False

    async def connect(self, limit_s: float | None) -> AsyncClient:
        """Connect, or join the attempt in progress, which goes on if this caller gives up."""
        self._callers += 1
        try:
            async with asyncio.timeout(limit_s):
                opening = await self._ended_attempt()
        except TimeoutError:
            raise not_connected_error(limit_s) from None
        finally:
            self._callers -= 1
        return opening.result()

    async def _ended_attempt(self) -> asyncio.Task[AsyncClient]:
        while not self._is_closed:
            opening = self._opening = self._opening or self._begin()
            await asyncio.wait([opening])
            if not opening.cancelled():  # a program may cancel all tasks except the caller's
                return opening
        raise ClosedError(CLOSED)

    def _begin(self) -> asyncio.Task[AsyncClient]:
        task = self._loop.create_task(self._open())
        task.add_done_callback(self._on_done)
        return task

    async def _open(self) -> AsyncClient:
        client = await self._opener()
        self._closer = _close_at_end(client, self._loop)
        await anext(self._closer)
        return client

    def _on_done(self, task: asyncio.Task[AsyncClient]) -> None:
        self._opening = None  # so that the call after a failure tries again
        if not task.cancelled() and task.exception() is None:
            self.client = task.result()

    async def close(self, wait_s: float) -> None:
        """Give the calls that have begun `wait_s` seconds to connect and to end, then close."""
        self._is_closed, ends_at = True, self._loop.time() + wait_s
        if (opening := self._opening) is not None:
            try:
                if self._callers:  # they wake first, and so are in flight below
                    await asyncio.wait([opening], timeout=wait_s)
            finally:
                opening.cancel()
            await asyncio.wait([opening])
        if self.client is not None:
            await self.client.close(max(0.0, ends_at - self._loop.time()))

    def close_soon(self, wait_s: float) -> None:
        """Start closing. Any thread may call this."""
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(lambda: self._loop.create_task(self.close(wait_s)))


async def _close_at_end(
    client: AsyncClient, loop: asyncio.AbstractEventLoop
) -> AsyncGenerator[None]:
    # A loop closes a suspended generator when it ends, and when the generator is garbage.
    try:
        yield
    finally:
        if asyncio._get_running_loop() is loop:
            await client.close(CLOSE_S)


class LoopConnections:
    """The connections that a client shares with its `with_options` copies."""

    def __init__(self, opener: Opener) -> None:
        self.is_closed = False
        self._opener = opener
        self._held: forks.PerProcess[dict[Any, LoopConnection]] = forks.PerProcess()

    def check_open(self) -> None:
        if self.is_closed:
            raise ClosedError(CLOSED)

    def current(self) -> AsyncClient | None:
        """Return the client of the running event loop, or None if it has not connected."""
        connection = self._held.get(os.getpid(), {}).get(asyncio._get_running_loop())
        client = None if connection is None else connection.client
        # A loop can run again after it has closed its generators, and so this client.
        return None if client is None or client._in_flight.closed else client

    async def connect(self, limit_s: float | None) -> AsyncClient:
        """Connect the running event loop within `limit_s` seconds, and return its client."""
        self.check_open()
        by_loop, loop = self._held.setdefault(os.getpid(), {}), asyncio.get_running_loop()
        if (connection := by_loop.get(loop)) is None:
            for ended in [one for one in tuple(by_loop) if one.is_closed()]:
                by_loop.pop(ended, None)
            connection = by_loop[loop] = LoopConnection(self._opener)
        return await connection.connect(limit_s)

    async def close(self, wait_s: float) -> None:
        """Close the connection of the running event loop, and have the other loops close theirs."""
        self.is_closed = True
        by_loop = self._held.pop(os.getpid(), {}).copy()
        own = by_loop.pop(asyncio.get_running_loop(), None)
        for other in by_loop.values():
            other.close_soon(wait_s)
        if own is not None:
            await own.close(wait_s)
