"""One asynchronous interface, with retries, to the linearizable keys of a Client or AsyncClient.

The checkpointer and the store are written once, as coroutines over an `ExactConnection`. With a
blocking client these coroutines never suspend, so they run in any thread without an event loop.
"""

import asyncio
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, suppress
from contextvars import copy_context
from typing import Any, TypeVar

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.blocking.client import Client
from dynamo_ray.client.exact.lock_driver import LockDriver
from dynamo_ray.client.exact.locks import acquire_blocking, release_blocking
from dynamo_ray.client.results import ExactFound
from dynamo_ray.client.retries import may_have_applied, retried
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.errors import (
    BadRequestError,
    BatchError,
    ConditionFailedError,
    OperationTimeoutError,
    OverloadedError,
    UnavailableError,
    WrongTypeError,
)
from dynamo_ray.langgraph.threads.paging import batches
from dynamo_ray.process import runtime

T = TypeVar("T")
Work = Coroutine[Any, Any, T]
Lock = AbstractAsyncContextManager[Any]
Timer = tuple[Callable[[], Awaitable[object]], Callable[[], object]]

RETRY_S = 30.0  # long enough for a cluster to get over the loss of a node or a coordinator
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.005, 1.0
INTERRUPT_CHECK_S = 0.2  # `ray.cancel` wakes no thread, so it takes effect only between waits
CALL_KEYS, CALL_BYTES = 1000, 4_000_000  # a call of this size fits in a short time-out


def new_backoff() -> Backoff:
    return Backoff(FIRST_PAUSE_S, LONGEST_PAUSE_S, runtime.rng())


class ExactConnection(ABC):
    """Access to a client's linearizable keys, which retries requests after temporary errors.

    A conditional write that reports a conflict may therefore have succeeded in an earlier attempt.
    Callers read the key to find out.
    """

    def __init__(self, client: Client | AsyncClient) -> None:
        self.client = client

    def __reduce__(self) -> tuple[Any, ...]:
        return connection_to, (self.client,)

    async def get(self, key: bytes) -> ExactFound:
        found: ExactFound = await self._retry(lambda: self._call("get", key))
        return found

    async def put_if(
        self, key: bytes, value: bytes, version: int, ttl_s: float | None
    ) -> int | None:
        """Write the key if it has this version. Return the new version, or None on a conflict."""
        return await self._conditional("put", key, value, if_version=version, ttl_s=ttl_s)

    async def delete_if(self, key: bytes, version: int) -> bool:
        return await self._conditional("delete", key, if_version=version) is not None

    async def wait(self, key: bytes, version: int, timeout_s: float) -> None:
        """Wait until the key no longer has this version, but at most `timeout_s`."""
        with suppress(OperationTimeoutError, OverloadedError, UnavailableError):
            await self._call("wait", key, after=version, timeout_s=timeout_s)

    async def keys(
        self, prefix: bytes, after: bytes | None = None, limit: int | None = None
    ) -> list[bytes]:
        return await self._retry(lambda: self._list(prefix, after, limit))

    async def get_many(
        self, keys: Iterable[bytes], size: Callable[[bytes], int] = len
    ) -> dict[bytes, ExactFound]:
        """Read `keys`, and return {key: its value and version} for those that exist.

        `size(key)` estimates the value's size in bytes, so that each request can be kept small.
        """
        found = await self._many(keys, size, lambda some: self._call("get_many", some))
        return {key: one for key, one in found.items() if one.found}

    async def put_many(
        self,
        items: Mapping[bytes, bytes],
        ttl_s: float | None,
        versions: Mapping[bytes, int] | None = None,
    ) -> set[bytes]:
        """Write the items, and return the keys that were written.

        With `versions`, a key is written only if its current version equals `versions[key]`.
        """
        if len(items) == 1 and versions is None:  # only a single put takes the client's fast path
            (item,) = items.items()
            await self._retry(lambda: self._call("put", *item, ttl_s=ttl_s))
            return set(items)

        def put(some: list[bytes]) -> Awaitable[Any]:
            conditions = None if versions is None else {key: versions[key] for key in some}
            part = {key: items[key] for key in some}
            return self._call("put_many", part, if_versions=conditions, ttl_s=ttl_s)

        return set(await self._many(items, lambda key: len(items[key]), put))

    async def renew_many(
        self, keys: Iterable[bytes], ttl_s: float, versions: Mapping[bytes, int] | None = None
    ) -> None:
        """Reset the TTL of the keys that still exist.

        With `versions`, a key is renewed only if its current version equals `versions[key]`.
        """

        def renew(some: list[bytes]) -> Awaitable[Any]:
            conditions = None if versions is None else {key: versions[key] for key in some}
            return self._call("renew_many", some, ttl_s, if_versions=conditions)

        await self._many(keys, len, renew)

    async def delete_many(self, keys: Iterable[bytes]) -> None:
        await self._many(keys, len, lambda some: self._call("delete_many", some))

    async def _conditional(self, name: str, *args: Any, **options: Any) -> int | None:
        try:
            version: int = (await self._retry(lambda: self._call(name, *args, **options))).version
        except ConditionFailedError:
            return None
        return version

    async def pause(self, backoff: Backoff) -> bool:
        """Sleep before a retry and return True. After RETRY_S of retrying, just return False."""
        if backoff.has_lasted(RETRY_S, runtime.monotonic()):
            return False
        await self.sleep(backoff.next_s())
        return True

    def _retry(self, request: Callable[[], Awaitable[T]]) -> Work[T]:
        return retried(request, new_backoff(), RETRY_S, sleep=self.sleep)

    async def _many(
        self,
        keys: Iterable[bytes],
        size: Callable[[bytes], int],
        request: Callable[[list[bytes]], Awaitable[Any]],
    ) -> dict[bytes, Any]:
        """Run the bulk read or write `request` on `keys` in batches, and return {key: result}.

        Transient failures are retried. If a conditional write fails its condition, that key is left
        out of the result, and no error is raised.
        """
        results: dict[bytes, Any] = {}
        left: list[bytes] = []

        async def send_the_rest() -> None:
            try:
                results.update(await request(list(left)))
            except BatchError as error:
                results.update(error.results)
                failed = {
                    key: failure
                    for key, failure in error.failures.items()
                    if not isinstance(failure, ConditionFailedError)
                }
                left[:] = failed
                if failed:
                    raise min(
                        failed.values(), key=lambda one: (one.retryable, not may_have_applied(one))
                    ) from None

        for batch in batches(keys, size, CALL_BYTES, CALL_KEYS):
            left[:] = batch
            await self._retry(send_the_rest)
        return results

    # ---- what differs between the two kinds of client

    @abstractmethod
    def run(self, work: Work[T]) -> T:
        """Run a coroutine that uses this connection, for a synchronous caller."""

    @abstractmethod
    async def arun(self, work: Work[T], is_slow: bool = False) -> T:
        """Run `work` to completion for an asynchronous caller, even if the caller is cancelled.

        Set `is_slow` if `work` may wait for other calls, to keep it out of the shared thread pool.
        """

    @abstractmethod
    def repeat(self, work: Callable[[], Work[None]], interval_s: float) -> Callable[[], object]:
        """Run `work` in the background at intervals. Return a function that stops this."""

    @abstractmethod
    def new_lock(self) -> Lock:
        """Create an in-process mutex for `async with`, blocking or asyncio like this connection."""

    @abstractmethod
    def new_timer(self, seconds: float) -> Timer:
        """Return a function that sleeps for `seconds`, and one that ends that sleep early."""

    @abstractmethod
    async def acquire(self, lock: LockDriver) -> None:
        """Take a cluster-wide lock, and renew it in the background."""

    @abstractmethod
    async def release(self, lock: LockDriver) -> None:
        """Release a cluster-wide lock, or stop waiting for it."""

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    async def _call(self, name: str, *args: Any, **options: Any) -> Any: ...

    @abstractmethod
    async def _list(self, prefix: bytes, after: bytes | None, limit: int | None) -> list[bytes]: ...


class BlockingLock:
    """A lock for `async with` that blocks its Python thread instead of suspending."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    async def __aenter__(self) -> None:
        while not self._lock.acquire(timeout=INTERRUPT_CHECK_S):
            pass

    async def __aexit__(self, *_: object) -> None:
        self._lock.release()


class BlockingConnection(ExactConnection):
    client: Client

    def run(self, work: Work[T]) -> T:
        try:
            work.send(None)
        except StopIteration as end:
            result: T = end.value
            return result
        raise AssertionError("a coroutine over a blocking client has suspended")

    async def arun(self, work: Work[T], is_slow: bool = False) -> T:
        loop = asyncio.get_running_loop()
        executor = ThreadPoolExecutor(1) if is_slow else None
        running = loop.run_in_executor(executor, copy_context().run, self.run, work)
        if executor is not None:
            executor.shutdown(wait=False)
        return await runtime.shielded(running)

    def repeat(self, work: Callable[[], Work[None]], interval_s: float) -> Callable[[], object]:
        stopped = threading.Event()

        def loop() -> None:
            while not stopped.wait(interval_s):
                self.run(work())

        threading.Thread(target=loop, name="dynamo_ray.langgraph", daemon=True).start()
        return stopped.set

    def new_lock(self) -> Lock:
        return BlockingLock()

    def new_timer(self, seconds: float) -> Timer:
        lock = threading.Lock()  # much cheaper than an Event
        lock.acquire()

        async def sleep() -> None:
            lock.acquire(timeout=seconds)

        return sleep, lock.release

    async def acquire(self, lock: LockDriver) -> None:
        acquire_blocking(lock, self.client._raw.exact)

    async def release(self, lock: LockDriver) -> None:
        release_blocking(lock, self.client._raw.exact)

    async def sleep(self, seconds: float) -> None:
        threading.Event().wait(seconds)

    async def _call(self, name: str, *args: Any, **options: Any) -> Any:
        return getattr(self.client._raw.exact, name)(*args, **options)

    async def _list(self, prefix: bytes, after: bytes | None, limit: int | None) -> list[bytes]:
        return list(self.client.exact.keys(prefix, after=after, limit=limit))


class AsyncConnection(ExactConnection):
    client: AsyncClient

    def __init__(self, client: AsyncClient) -> None:
        super().__init__(client)
        self._tasks: set[asyncio.Task[Any]] = set()  # an event loop holds its tasks only weakly
        self._loop: asyncio.AbstractEventLoop | None = None
        with suppress(RuntimeError):
            self._loop = asyncio.get_running_loop()

    def run(self, work: Work[T]) -> T:
        loop = self._loop
        if loop is None or not loop.is_running() or loop is asyncio._get_running_loop():
            work.close()
            raise BadRequestError(
                "with an AsyncClient, synchronous methods work only in other threads while its"
                " event loop runs; use the asynchronous method, or pass a Client"
            )
        return runtime.call_in_loop(work, loop)

    async def arun(self, work: Work[T], is_slow: bool = False) -> T:
        if self._loop is None or self._loop.is_closed():
            self._loop = asyncio.get_running_loop()
        return await runtime.shielded(self._start(work))

    def repeat(self, work: Callable[[], Work[None]], interval_s: float) -> Callable[[], object]:
        async def loop() -> None:
            while True:
                await runtime.sleep(interval_s)
                await work()

        return self._start(loop()).cancel

    def new_lock(self) -> Lock:
        return asyncio.Lock()

    def new_timer(self, seconds: float) -> Timer:
        woken = asyncio.get_running_loop().create_future()
        return lambda: asyncio.wait([woken], timeout=seconds), woken.cancel

    async def acquire(self, lock: LockDriver) -> None:
        await lock.acquire(self.client._raw.exact)

    async def release(self, lock: LockDriver) -> None:
        await lock.release(self.client._raw.exact)

    async def sleep(self, seconds: float) -> None:
        await runtime.sleep(seconds)

    async def _call(self, name: str, *args: Any, **options: Any) -> Any:
        return await getattr(self.client._raw.exact, name)(*args, **options)

    async def _list(self, prefix: bytes, after: bytes | None, limit: int | None) -> list[bytes]:
        return [key async for key in self.client.exact.keys(prefix, after=after, limit=limit)]

    def _start(self, work: Work[T]) -> asyncio.Task[T]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def connection_to(client: Client | AsyncClient) -> ExactConnection:
    if isinstance(client, Client):
        return BlockingConnection(client)
    if isinstance(client, AsyncClient):
        return AsyncConnection(client)
    raise WrongTypeError(
        f"client must be a Client or an AsyncClient, not {type(client).__name__};"
        " pass the result of dynamo_ray.connect or of await dynamo_ray.connect_async"
    )
