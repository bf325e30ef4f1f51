"""Client, the synchronous counterpart of AsyncClient."""

from __future__ import annotations

import asyncio
import os
import weakref
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Generic, Literal, Unpack, overload

from dynamo_ray._compat.old_names import with_old_names
from dynamo_ray.client.add_ons import ClientAddOns
from dynamo_ray.client.arguments import (
    K,
    Key,
    closing_s_of,
    explain_swap,
    read_keys,
    timeout_of,
)
from dynamo_ray.client.async_client import AsyncClient, described
from dynamo_ray.client.blocking.background import (
    CLOSED,
    OWN_THREAD,
    SHUTDOWN_S,
    closed_error,
    enter,
    is_exiting,
    run_in_new_loop,
)
from dynamo_ray.client.blocking.caller_thread import CallerThreadClient
from dynamo_ray.client.blocking.direct import DirectCalls
from dynamo_ray.client.blocking.methods import documented_like, wraps_async
from dynamo_ray.client.coding import BYTES, coding_of
from dynamo_ray.client.exact.api import ExactKeys
from dynamo_ray.client.lazy_connections import MIN_CONNECT_S as MIN_CONNECT_S
from dynamo_ray.client.lazy_connections import Opener, not_connected_error
from dynamo_ray.client.options import (
    Buffer,
    CopyOptions,
    PutManyOptions,
    PutOptions,
    ReadOptions,
    T,
    TypedCodec,
)
from dynamo_ray.client.overrides import checked_overrides, restored
from dynamo_ray.client.ranges import Range, ScanOptions
from dynamo_ray.client.results import Found, Written
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.client.tracing.traces import Trace
from dynamo_ray.client.update_queue import SyncUpdateLock
from dynamo_ray.codecs import CodecName
from dynamo_ray.errors import (
    ClosedError,
    InvalidContextError,
    WrongTypeError,
)
from dynamo_ray.process import forks, runtime
from dynamo_ray.resolvers import Resolver, V

Operation = Callable[[AsyncClient], Coroutine[Any, Any, Any]]


class _InnerClient:
    def __init__(self, opener: Opener, coordinates: bool) -> None:
        self.client: AsyncClient | None = None  # None until connected
        self.direct: DirectCalls | None = None
        self.is_closed = False
        self._opener = opener
        self._opening: asyncio.Task[AsyncClient] | None = None
        self.background = enter(self, coordinates)

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        if self.background.in_own_thread:
            work.close()
            raise RuntimeError(OWN_THREAD)
        return self.background.run(work, self)

    async def connected(self, operation: Operation, limit_s: float | None) -> Any:
        """Connect if necessary, waiting at most `limit_s` seconds, and then run `operation`."""
        if self.client is not None:  # another call has connected it since the caller looked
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
        self.background.finish(self._close(wait_s), wait_s + SHUTDOWN_S)

    def close_soon(self) -> None:
        """Start closing the client without waiting. Safe to call from any thread at any time."""
        self.background.soon(self.close, 0.0)

    def disconnect(self) -> None:
        self._refuse_calls()
        if self.client is not None:
            self.client.session.close()

    def on_idle(self) -> None:
        if self.direct is not None and self.background.may_lend:
            self.direct.requests.lend()

    def _refuse_calls(self) -> None:
        direct, self.direct = self.direct, None
        if direct is not None:
            direct.requests.reclaim()  # an operation in another thread becomes a running call
        self.is_closed = True

    async def _close(self, wait_s: float) -> None:
        self._refuse_calls()
        running = self.background.tasks_of(self)
        if running and wait_s > 0:
            await asyncio.wait(running, timeout=wait_s)
        for task in (*running, self._opening):
            if task is not None:
                task.cancel()
        if self.client is not None:
            await self.client.close(0)
        self.background.leave(self)


class _Shared:
    # Shared by a Client and its `with_options` copies; closed once all are garbage collected.
    def __init__(self) -> None:
        self.held: forks.PerProcess[_InnerClient] = forks.PerProcess()
        self.is_closed = False
        weakref.finalize(self, _abandon, self.held).atexit = False


@with_old_names("ask")
class Client(ClientAddOns, Generic[V]):
    """A synchronous, thread-safe client of one cluster. Create it with `connect`.

    Reads and writes take these options; `with_options` returns a copy with different defaults:

    - `r`: how many of the key's owners (the N nodes that store it) must answer a read.
    - `w`: how many nodes must store a write.
    - `strict`: count only owners toward the quorum, not nodes that stand in for them.
    - `timeout_s`: how long to wait for the result.

    Values are bytes, unless `connect` or `with_options` was given a `codec`.

    A failed single-key operation raises an exception from dynamo_ray.errors. A multi-key operation
    raises BatchError, whose `failures` maps each failed key to its error.
    """

    def __init__(
        self,
        opener: Opener,
        restore: tuple[Any, ...] | None = None,
        lazily: bool = False,
        coordinates: bool = False,
    ) -> None:
        self._opener = opener
        self._coordinates = coordinates  # the coordinator runs in this process
        self._restore = restore
        self._options: dict[str, Any] = {}
        self._coding = BYTES
        self._shared = _Shared()
        if not lazily and not is_exiting():
            self._connect()

    @documented_like(AsyncClient.get)
    def get(self, key: Key, **options: Unpack[ReadOptions]) -> Found[V]:
        direct = self._direct()
        found = None if direct is None else direct.get(key, options, self._options)
        if found is None:
            found = self._call("get", key, **options)
        return found if self._coding is BYTES else self._coding.result(key, found)

    @documented_like(AsyncClient.put)
    def put(
        self,
        key: Key,
        value: V | Buffer,
        context: bytes | None = None,
        **options: Unpack[PutOptions],
    ) -> Written:
        direct = self._direct()
        try:
            data = value if self._coding is BYTES else self._coding.encode(value)
            written = direct and direct.put(key, data, context, options, self._options)
            return written or self._call("put", key, data, context, **options)
        except (InvalidContextError, WrongTypeError) as error:
            explain_swap(error, value, context)
            raise

    @wraps_async(AsyncClient.delete)
    def delete(self, key: Key, context: bytes | None = None, **options: Any) -> Any:
        direct = self._direct()
        written = direct and direct.delete(key, context, options, self._options)
        return written or self._call("delete", key, context, **options)

    @documented_like(AsyncClient.update)
    def update(
        self,
        key: Key,
        change: Callable[[V | None], V | Buffer | None],
        *,
        resolver: Resolver[Any] | None = None,
        ttl_s: float | None = None,
        timeout_s: float | None = None,
    ) -> Written:
        budget = TimeBudget(timeout_s)
        with SyncUpdateLock() as turn:
            found: Found = self._run_here(
                lambda client: turn.begin(client._begin_update, key, change, ttl_s, budget),
                timeout_s,
            )
            changed = self._coding.changed(key, found, change, resolver)
            written: Written = self._run_here(
                lambda client: client._write_back(key, changed, found, budget, ttl_s)
            )
            return written

    @documented_like(AsyncClient.get_many)
    def get_many(self, keys: Iterable[Key], **options: Unpack[ReadOptions]) -> dict[Key, Found[V]]:
        return self._coding.results(self._call_many("get_many", read_keys(keys), **options))

    @documented_like(AsyncClient.put_many)
    def put_many(
        self, items: Mapping[K, V | Buffer], **options: Unpack[PutManyOptions]
    ) -> dict[Key, Written]:
        return self._call_many("put_many", self._coding.encode_all(items), **options)

    @wraps_async(AsyncClient.delete_many)
    def delete_many(self, keys: Iterable[Key], **options: Any) -> Any:
        return self._call_many("delete_many", read_keys(keys), **options)

    @documented_like(AsyncClient.keys)
    def keys(self, prefix: Key = b"", **terms: Unpack[ScanOptions]) -> Range[bytes]:
        return self._range(Client.keys, prefix, False, terms)

    @overload
    def scan(
        self, prefix: Key = b"", *, values: Literal[True] = True, **terms: Unpack[ScanOptions]
    ) -> Range[tuple[bytes, Found[V]]]: ...

    @overload
    def scan(
        self, prefix: Key = b"", *, values: Literal[False], **terms: Unpack[ScanOptions]
    ) -> Range[bytes]: ...

    @documented_like(AsyncClient.scan)
    def scan(
        self, prefix: Key = b"", *, values: bool = True, **terms: Unpack[ScanOptions]
    ) -> Range[Any]:
        return self._range(Client.scan, prefix, values, terms)

    @wraps_async(AsyncClient.staleness)
    def staleness(self, for_s: float = 5.0) -> Any:
        return self._call("staleness", for_s)

    @wraps_async(AsyncClient.usage)
    def usage(self, prefix: Key = b"", **options: Any) -> Any:
        return self._call("usage", prefix, **options)

    @wraps_async(AsyncClient.activity)
    def activity(self, for_s: float = 3.0) -> Any:
        return self._call("activity", for_s)

    @wraps_async(AsyncClient._ask)
    def _ask(self, kind: int, fields: Sequence[Any]) -> Any:
        return self._call("_ask", kind, fields)

    @property
    def exact(self) -> ExactKeys[V]:
        """The API for exact keys, which are linearizable and have a separate namespace."""
        return ExactKeys(self)

    @overload
    def with_options(self, *, codec: None = None, **options: Unpack[CopyOptions]) -> Client[V]: ...

    @overload
    def with_options(self, *, codec: CodecName, **options: Unpack[CopyOptions]) -> Client[Any]: ...

    @overload
    def with_options(
        self, *, codec: TypedCodec[T], **options: Unpack[CopyOptions]
    ) -> Client[T]: ...

    @documented_like(AsyncClient.with_options)
    def with_options(
        self,
        *,
        r: int | None = None,
        w: int | None = None,
        strict: bool | None = None,
        timeout_s: float | None = None,
        resolver: Resolver[Any] | None = None,
        trace: Callable[[Trace], Any] | None = None,
        codec: Any = None,
    ) -> Client[Any]:
        other = Client.__new__(Client)
        other.__dict__.update(self.__dict__)
        other._options = self._options | checked_overrides(r, w, strict, timeout_s, resolver, trace)
        other._coding = self._coding if codec is None else coding_of(codec)
        return other

    @property
    def _raw(self: Client[Any]) -> Client:
        """A view of this client that reads and writes plain bytes, bypassing its codec."""
        return self if self._coding is BYTES else self.with_options(codec=bytes)

    @documented_like(AsyncClient.close)
    def close(self, wait_s: float = 1.0) -> None:
        wait_s = closing_s_of(wait_s)
        self._shared.is_closed = True
        inner = self._shared.held.pop(os.getpid(), None)
        if inner is not None and not is_exiting():
            inner.close(wait_s)

    def __enter__(self) -> Client[V]:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __reduce__(self) -> tuple[Any, ...]:
        if self._restore is None:
            raise TypeError(
                "this client cannot be pickled, because it does not know how to reconnect; create"
                " the client with dynamo_ray.connect instead"
            )
        function, args = self._restore
        codec = {"codec": self._coding.codec} if self._coding.codec else {}
        return _restored, (function, args, self._options | codec)

    def __repr__(self) -> str:
        inner = self._shared.held.get(os.getpid())
        client = None if inner is None else inner.client
        return described("Client", client, self._coding, self._shared.is_closed)

    def _direct(self) -> DirectCalls | None:
        inner = self._shared.held.get(os.getpid())
        return None if inner is None else inner.direct

    def _run(self, operation: Operation, timeout_s: float | None = None) -> Any:
        if is_exiting():
            return run_in_new_loop(self._once(operation))
        inner = self._inner_client()
        if inner.client is not None:
            return inner.run(self._with_options(inner.client, operation))
        limit_s = self._limit_s(timeout_s)
        return inner.run(inner.connected(partial(self._with_options, operation=operation), limit_s))

    def _run_here(self, operation: Operation, timeout_s: float | None = None) -> Any:
        """Run an async operation in the calling thread if possible, else in the background loop."""
        inner = self._shared.held.get(os.getpid())
        client, direct = (None, None) if inner is None else (inner.client, inner.direct)
        if client is None or direct is None or "trace" in self._options or is_exiting():
            return self._run(operation, timeout_s)
        if self._options:
            client = client.with_options(**self._options)
        return CallerThreadClient(client, self._raw, direct).run(operation)

    def _limit_s(self, timeout_s: float | None) -> float | None:
        if timeout_s is None:
            timeout_s = self._options.get("timeout_s")
        if timeout_s is None:  # after a fork, take it from the parent's client
            known = [one.client.timeout_s for one in self._shared.held.values() if one.client]
            timeout_s = known[0] if known else None
        return None if timeout_s is None else max(MIN_CONNECT_S, timeout_of(timeout_s))

    def _with_options(self, client: AsyncClient, operation: Operation) -> Coroutine[Any, Any, Any]:
        return operation(client.with_options(**self._options) if self._options else client)

    async def _once(self, operation: Operation) -> Any:
        if self._shared.is_closed:
            raise ClosedError(CLOSED)
        async with await self._opener() as client:
            return await self._with_options(client, operation)

    def _connect(self) -> None:
        async def nothing(client: AsyncClient) -> None:
            pass

        try:
            self._run(nothing)
        except BaseException:
            self.close(0)
            raise

    def _inner_client(self) -> _InnerClient:
        shared, pid = self._shared, os.getpid()
        inner = shared.held.get(pid)
        if inner is not None:
            return inner
        if shared.is_closed:
            raise closed_error(CLOSED)
        created = _InnerClient(self._opener, self._coordinates)
        inner = shared.held.setdefault(pid, created)
        if inner is not created:  # another thread or a signal handler was faster
            created.close(0)
        elif shared.is_closed:  # closed since the check above
            self.close(0)
        return inner


def _restored(
    function: Callable[..., Client], args: tuple[Any, ...], options: dict[str, Any]
) -> Client:
    return restored(function, args, options)  # earlier releases unpickle it only by this name


def _abandon(held: dict[int, _InnerClient]) -> None:
    inner = held.pop(os.getpid(), None)
    if inner is not None:
        inner.close_soon()
