"""Runs a call of several requests, such as `update`, in the thread of a blocking caller.

The call's code is AsyncClient's. Only its steps are replaced: they block instead of suspending, so
each request can take the blocking client's fast path (direct.py).
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.batching import BatchOptions
from dynamo_ray.client.direct import DirectCalls
from dynamo_ray.client.results import Found, Written
from dynamo_ray.client.rows import Key, Row
from dynamo_ray.client.update_queue import UpdateLock

if TYPE_CHECKING:
    from dynamo_ray.client.blocking import Client

T = TypeVar("T")


class CallerThreadClient(AsyncClient):
    """A copy of a blocking client's AsyncClient for one call, which `run` makes."""

    def __init__(self, client: AsyncClient, blocking: Client, direct: DirectCalls) -> None:
        self.__dict__.update(client.__dict__)
        self._blocking = blocking
        self._direct = direct
        self._locks: list[UpdateLock] = []

    def run(self, operation: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
        """Return the result of `operation`, which may use only the steps that are replaced here."""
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
        written: Written = self._direct.write(row, options) or self._blocking._run(
            lambda client: client._write(row, options)
        )
        return written

    async def _in_loop(self, wait: Callable[[], Coroutine[Any, Any, T]]) -> T:
        result: T = self._blocking._run(lambda _: wait())
        return result

    def _new_lock(self, key: bytes) -> UpdateLock:
        self._locks.append(lock := super()._new_lock(key))
        return lock

    def _check_loop(self) -> None:
        pass
