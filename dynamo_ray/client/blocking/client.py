"""Client, the blocking counterpart of AsyncClient.

A get, put or delete takes one of two ways:

1. With the C extension, the calling thread normally sends the request and reads the reply itself
   (direct.py).
2. Otherwise `_call` runs the same method of an AsyncClient in a background thread
   (process_client.py), and waits for its result. This way is all Python, so read it first. Calls
   with many keys always take it.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Literal, Unpack, overload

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
    closed_error,
    is_exiting,
    run_in_new_loop,
)
from dynamo_ray.client.blocking.caller_thread import CallerThreadClient
from dynamo_ray.client.blocking.direct import DirectCalls
from dynamo_ray.client.blocking.methods import documented_like, wraps_async
from dynamo_ray.client.blocking.process_client import Operation, ProcessClient, ProcessClients
from dynamo_ray.client.coding import BYTES, coding_of
from dynamo_ray.client.exact.api import ExactKeys
from dynamo_ray.client.lazy_connections import MIN_CONNECT_S as MIN_CONNECT_S
from dynamo_ray.client.lazy_connections import Opener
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
from dynamo_ray.resolvers import Resolver, V


class Client[V = bytes](ClientAddOns):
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
        self._opener = opener  # connects, and returns an AsyncClient
        self._coordinates = coordinates  # whether the coordinator runs in this process
        self._restore = restore  # the function and arguments with which a pickled copy connects
        self._options: dict[str, Any] = {}  # the defaults that `with_options` has set
        self._coding = BYTES
        self._clients = ProcessClients()
        if not lazily and not is_exiting():
            self._connect()

    @documented_like(AsyncClient.get)
    def get(self, key: Key, **options: Unpack[ReadOptions]) -> Found[V]:
        direct = self._direct()
        found = None if direct is None else direct.get(key, options, self._options)
        if found is None:
            found = self._call(AsyncClient.get, key, **options)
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
            # `direct` sends from C, and returns None if it cannot. `_call` is the way in Python.
            written = direct and direct.put(key, data, context, options, self._options)
            return written or self._call(AsyncClient.put, key, data, context, **options)
        except (InvalidContextError, WrongTypeError) as error:
            explain_swap(error, value, context)
            raise

    @wraps_async(AsyncClient.delete)
    def delete(self, key: Key, context: bytes | None = None, **options: Any) -> Any:
        direct = self._direct()
        written = direct and direct.delete(key, context, options, self._options)
        return written or self._call(AsyncClient.delete, key, context, **options)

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
        return self._coding.results(
            self._call_many(AsyncClient.get_many, read_keys(keys), **options)
        )

    @documented_like(AsyncClient.put_many)
    def put_many(
        self, items: Mapping[K, V | Buffer], **options: Unpack[PutManyOptions]
    ) -> dict[Key, Written]:
        return self._call_many(AsyncClient.put_many, self._coding.encode_all(items), **options)

    @wraps_async(AsyncClient.delete_many)
    def delete_many(self, keys: Iterable[Key], **options: Any) -> Any:
        return self._call_many(AsyncClient.delete_many, read_keys(keys), **options)

    @wraps_async(AsyncClient.delete_prefix)
    def delete_prefix(self, prefix: Key, **options: Any) -> Any:
        return self._call(AsyncClient.delete_prefix, prefix, **options)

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
        return self._call(AsyncClient.staleness, for_s)

    @wraps_async(AsyncClient.usage)
    def usage(self, prefix: Key = b"", **options: Any) -> Any:
        return self._call(AsyncClient.usage, prefix, **options)

    @wraps_async(AsyncClient.activity)
    def activity(self, for_s: float = 3.0) -> Any:
        return self._call(AsyncClient.activity, for_s)

    @wraps_async(AsyncClient._ask)
    def _ask(self, kind: int, fields: Sequence[Any]) -> Any:
        return self._call(AsyncClient._ask, kind, fields)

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
        self._clients.is_closed = True
        here = self._clients.by_pid.pop(os.getpid(), None)
        if here is not None and not is_exiting():
            here.close(wait_s)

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
        here = self._clients.by_pid.get(os.getpid())
        client = None if here is None else here.client
        return described("Client", client, self._coding, self._clients.is_closed)

    def _direct(self) -> DirectCalls | None:
        """Return the fast path, or None if the client has none in this process yet."""
        here = self._clients.by_pid.get(os.getpid())
        return None if here is None else here.direct

    def _run(self, operation: Operation, timeout_s: float | None = None) -> Any:
        """Run an operation of the AsyncClient in the background loop, and return its result."""
        if is_exiting():  # the background loop has already stopped
            return run_in_new_loop(self._once(operation))
        here = self._process_client()
        if here.client is not None:
            return here.run(self._begin(here.client, operation))
        limit_s = self._limit_s(timeout_s)
        return here.run(here.connected(partial(self._begin, operation=operation), limit_s))

    def _run_here(self, operation: Operation, timeout_s: float | None = None) -> Any:
        """Run an async operation in the calling thread if possible, else in the background loop."""
        here = self._clients.by_pid.get(os.getpid())
        client, direct = (None, None) if here is None else (here.client, here.direct)
        if client is None or direct is None or "trace" in self._options or is_exiting():
            return self._run(operation, timeout_s)
        if self._options:
            client = client.with_options(**self._options)
        return CallerThreadClient(client, self._raw, direct).run(operation)

    def _limit_s(self, timeout_s: float | None) -> float | None:
        """Return how long a call with this time-out may wait for the client to connect."""
        if timeout_s is None:
            timeout_s = self._options.get("timeout_s")
        # In a forked process, the parent's client already knows the cluster's default time-out.
        if timeout_s is None:
            known = [
                other.client.timeout_s for other in self._clients.by_pid.values() if other.client
            ]
            timeout_s = known[0] if known else None
        return None if timeout_s is None else max(MIN_CONNECT_S, timeout_of(timeout_s))

    def _begin(self, client: AsyncClient, operation: Operation) -> Coroutine[Any, Any, Any]:
        """Return the coroutine of `operation` on `client`, with this client's default options."""
        return operation(client.with_options(**self._options) if self._options else client)

    async def _once(self, operation: Operation) -> Any:
        """Connect, run one operation, and disconnect again."""
        if self._clients.is_closed:
            raise ClosedError(CLOSED)
        async with await self._opener() as client:
            return await self._begin(client, operation)

    def _connect(self) -> None:
        """Connect now instead of at the first call, so that an error shows at once."""

        async def nothing(client: AsyncClient) -> None:
            pass

        try:
            self._run(nothing)
        except BaseException:
            self.close(0)
            raise

    def _process_client(self) -> ProcessClient:
        """Return this process's connection, and create it at the first call or after a fork."""
        clients, pid = self._clients, os.getpid()
        here = clients.by_pid.get(pid)
        if here is not None:
            return here
        if clients.is_closed:
            raise closed_error(CLOSED)
        created = ProcessClient(self._opener, self._coordinates)
        here = clients.by_pid.setdefault(pid, created)
        if here is not created:  # another thread or a signal handler was faster
            created.close(0)
        elif clients.is_closed:  # another thread has closed the client since the check above
            self.close(0)
        return here


def _restored(
    function: Callable[..., Client], args: tuple[Any, ...], options: dict[str, Any]
) -> Client:
    """Unpickle a Client. Stored pickles name this function."""
    return restored(function, args, options)
