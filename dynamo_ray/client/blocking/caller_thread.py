"""Runs a multi-request call of the blocking client, such as `update`, in the caller's thread.

The call runs the same code as in AsyncClient, but each request blocks the thread instead of
awaiting a reply. This lets the requests take the blocking client's fast path (direct.py).
"""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, TypeVar

from dynamo_ray.client.arguments import Key, Row
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.blocking.direct import DirectCalls
from dynamo_ray.client.blocking.methods import BlockingClient
from dynamo_ray.client.results import Found, Written
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.update_queue import UpdateLock

T = TypeVar("T")


class CallerThreadClient(AsyncClient):
    """An adapter that lets the blocking client reuse AsyncClient's code for calls like `update`.

    Its coroutines block instead of suspending, so they run in the caller's thread without an event
    loop. This saves two thread switches per request.
    """

    def __init__(self, client: AsyncClient, blocking: BlockingClient, direct: DirectCalls) -> None:
        self.__dict__.update(client.__dict__)
        self._client = client
        self._blocking = blocking
        self._direct = direct
        self._locks: list[UpdateLock] = []

    def run(self, operation: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine function without an event loop. The coroutine must never suspend."""
        try:
            operation(self).send(None)
        except StopIteration as ended:
            result: T = ended.value
            return result
        except BaseException:  # a signal handler can raise before a lock has reached its owner
            for lock in self._locks:
                lock.end()
            raise
        raise AssertionError("the call has a step that needs an event loop")

    async def get(self, key: Key, **options: Any) -> Found:
        return self._blocking.get(key, **options)

    async def _write(self, row: Row, options: BatchOptions) -> Written:
        if (written := self._direct.write(row, options)) is not None:
            return written
        return await self._in_loop(partial(self._client._write, row, options))

    async def _in_loop(self, wait: Callable[[], Coroutine[Any, Any, T]]) -> T:
        result: T = self._blocking._run(lambda _: wait())
        return result

    def _new_lock(self, key: bytes) -> UpdateLock:
        self._locks.append(lock := super()._new_lock(key))
        return lock

    def _check_loop(self) -> None:
        pass
