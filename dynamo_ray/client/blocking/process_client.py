"""The AsyncClient that does a blocking Client's work, and the thread in which it runs.

Sockets and threads do not survive a fork, so a Client has one `ProcessClient` in each process.
"""

import asyncio
import os
import weakref
from collections.abc import Callable, Coroutine
from typing import Any

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.blocking.background import OWN_THREAD, SHUTDOWN_S, enter
from dynamo_ray.client.blocking.direct import DirectCalls
from dynamo_ray.client.lazy_connections import Opener, not_connected_error
from dynamo_ray.process import forks, runtime

Operation = Callable[[AsyncClient], Coroutine[Any, Any, Any]]
POLL_S = 0.001


class ProcessClient:
    """A Client's connection to its cluster in one process.

    client       the AsyncClient, or None until it has connected
    direct       the fast path for the calling threads, or None if it is not available
    background   the event loop that runs `client`, in a thread that all Clients share
    """

    def __init__(self, opener: Opener, coordinates: bool) -> None:
        self.client: AsyncClient | None = None
        self.direct: DirectCalls | None = None
        self.is_closed = False
        self._opener = opener
        self._opening: asyncio.Task[AsyncClient] | None = None
        self.background = enter(self, coordinates)

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine in the background loop, and block until it returns its result."""
        if self.background.in_own_thread:
            work.close()
            raise RuntimeError(OWN_THREAD)
        return self.background.run(work, self)

    async def connected(self, operation: Operation, limit_s: float | None) -> Any:
        """Connect if necessary, waiting at most `limit_s` seconds, and then run `operation`."""
        if self.client is not None:  # another call has connected since the caller checked
            return await operation(self.client)
        if self._opening is None:
            self._opening = asyncio.get_running_loop().create_task(self._open())
        try:
            async with asyncio.timeout(limit_s):
                client = await runtime.shielded(self._opening)
        except TimeoutError:
            raise not_connected_error(limit_s) from None
        return await operation(client)

    async def _open(self) -> AsyncClient:
        try:
            self.client = (await self._opener())._share()
            self.direct = self.client._direct_calls(self.background, self)
            return self.client
        finally:
            self._opening = None

    def close(self, wait_s: float) -> None:
        """Close the client, after giving the calls in flight up to `wait_s` to finish."""
        self.background.finish(self._close(wait_s), wait_s + SHUTDOWN_S)

    def close_soon(self) -> None:
        """Start closing the client without waiting. Safe to call from any thread at any time."""
        self.background.soon(self.close, 0.0)

    def disconnect(self) -> None:
        """Close the connections at once, because the background loop is shutting down."""
        self._refuse_calls()
        if self.client is not None:
            self.client.session.close()

    def on_idle(self) -> None:
        """Lend the idle sockets to the calling threads, so that they can use the fast path."""
        if self.direct is not None and self.background.may_lend:
            self.direct.requests.lend()

    def _refuse_calls(self) -> None:
        direct, self.direct = self.direct, None
        if direct is not None:
            # The loop takes over the requests that other threads have sent on the fast path, so
            # that `_close` can wait for them.
            direct.requests.reclaim()
        self.is_closed = True

    async def _close(self, wait_s: float) -> None:
        ends_at = runtime.monotonic() + wait_s
        # The loop cannot take over a put that its thread has yet to send after the read.
        while self.direct and self.direct.reading_first and runtime.monotonic() < ends_at:
            await runtime.sleep(POLL_S)
        self._refuse_calls()
        running = self.background.tasks_of(self)
        if running and (left_s := ends_at - runtime.monotonic()) > 0:
            await asyncio.wait(running, timeout=left_s)
        for task in (*running, self._opening):
            if task is not None:
                task.cancel()
        if self.client is not None:
            await self.client.close(0)
        self.background.leave(self)


class ProcessClients:
    """The ProcessClient of each process id, for a Client and its copies from `with_options`.

    Once all of those have been garbage collected, this process's connection is closed.
    """

    def __init__(self) -> None:
        self.by_pid: forks.PerProcess[ProcessClient] = forks.PerProcess()
        self.is_closed = False
        weakref.finalize(self, _abandon, self.by_pid).atexit = False


def _abandon(by_pid: dict[int, ProcessClient]) -> None:
    if (client := by_pid.pop(os.getpid(), None)) is not None:
        client.close_soon()
