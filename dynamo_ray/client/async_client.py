"""AsyncClient, the asyncio client for reading and writing keys. It does not need Ray."""

# A call checks its arguments here, and joins a batch (transport/batching.py), which goes to a
# coordinator (transport/failover.py). An idle client sends at once (transport/single_requests.py).

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypeVar, Unpack, overload

from dynamo_ray.client.add_ons import AsyncClientAddOns
from dynamo_ray.client.arguments import (
    K,
    Key,
    check_change,
    closing_s_of,
    explain_swap,
    key_bytes,
    keys_bytes,
    put_columns,
    put_row,
    timeout_of,
    ttl_ms_of,
    valid_keys,
    valid_puts,
)
from dynamo_ray.client.base import BaseClient
from dynamo_ray.client.blocking.direct import DirectCalls
from dynamo_ray.client.coding import BYTES, Coding, coding_of
from dynamo_ray.client.exact.api import AsyncExactKeys
from dynamo_ray.client.options import Buffer, CopyOptions, TypedCodec
from dynamo_ray.client.overrides import restored
from dynamo_ray.client.prefix_deletion import PrefixDeletion
from dynamo_ray.client.ranges import AsyncRange, ScanCursor, ScanOptions
from dynamo_ray.client.results import Found, Written, as_degraded, written_of
from dynamo_ray.client.rewriting import RewriteReader
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.client.tracing.requests import traced
from dynamo_ray.client.tracing.spans import SpannedDirectCalls, SpannedSession, with_spans
from dynamo_ray.client.tracing.traces import Trace
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.reply_errors import outcomes_of
from dynamo_ray.client.transport.shared_sessions import share_session
from dynamo_ray.client.transport.single_requests import SingleRequests
from dynamo_ray.client.update_queue import UpdateLock
from dynamo_ray.codecs import CodecName
from dynamo_ray.core.client.timeouts import overall_s
from dynamo_ray.errors import DynamoError, InvalidContextError, WrongTypeError
from dynamo_ray.resolvers import Resolver, V, resolver_of

if TYPE_CHECKING:
    from dynamo_ray.client.blocking.background import BackgroundLoop, User
    from dynamo_ray.client.diagnosis.activity import Activity
    from dynamo_ray.client.diagnosis.usage import Usage
    from dynamo_ray.client.tracing.staleness import Staleness
    from dynamo_ray.client.transport.session import Session

T = TypeVar("T")
Restore = tuple[Callable[..., Any], Sequence[Any]]  # the call that unpickling makes


class AsyncClient[V = bytes](BaseClient, AsyncClientAddOns):
    """An asyncio client of one cluster. Create it with `async_client` or `connect_async`.

    It has the methods, options and errors of Client. Those that send requests are coroutines. It
    can be pickled, and the copy connects at its first call.
    """

    _coding = BYTES
    _restore: Restore | None = None

    def _share(self) -> AsyncClient[V]:
        """Reuse the connections of this event loop's other clients of the cluster. Return self."""
        self._shared = with_spans(share_session(self._shared))
        return self

    @overload
    def with_options(
        self, *, codec: None = None, **options: Unpack[CopyOptions]
    ) -> AsyncClient[V]: ...

    @overload
    def with_options(
        self, *, codec: CodecName, **options: Unpack[CopyOptions]
    ) -> AsyncClient[Any]: ...

    @overload
    def with_options(
        self, *, codec: TypedCodec[T], **options: Unpack[CopyOptions]
    ) -> AsyncClient[T]: ...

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
    ) -> AsyncClient[Any]:
        """Return a copy of this client with different default options. Closing either closes both.

        `resolver` merges concurrent values, and `codec` converts values, as for `connect`. `trace`
        is called with the Trace of each request before the result is returned; a synchronous client
        calls it in its background thread. Traced requests are slower, because they wait for a reply
        from every node that was contacted.
        """
        other = AsyncClient.__new__(AsyncClient)
        other.__dict__.update(self.__dict__)
        other._get_options = self._get_options.overridden("r", r, strict, timeout_s)
        other._put_options = self._put_options.overridden("w", w, strict, timeout_s)
        other._resolver = self._resolver if resolver is None else resolver_of(resolver)
        other._shared = self._shared if trace is None else traced(self._shared, trace)
        other._coding = self._coding if codec is None else coding_of(codec)
        return other

    @property
    def _raw(self: AsyncClient[Any]) -> AsyncClient:
        """A view of this client that reads and writes plain bytes, bypassing its codec."""
        return self if self._coding is BYTES else self.with_options(codec=bytes)

    async def get(
        self,
        key: Key,
        *,
        r: int | None = None,
        strict: bool | None = None,
        timeout_s: float | None = None,
    ) -> Found[V]:
        """Read a key from `r` owners. The result's `value` is None if the key does not exist.

        Raises UnavailableError, OperationTimeoutError, OverloadedError, KeyTooLargeError.
        """
        options = self._options(self._get_options, "r", r, strict, timeout_s)
        row = (key_bytes(key),)
        gets = self._shared.gets
        sender = self._shared.single_requests.sender
        future = None if sender is None else sender.submit(row, options)
        in_flight = self._in_flight
        in_flight.count += 1  # quicker than `with`
        try:
            state, mac, degraded = await (future or gets.one(row, options, in_flight))
        finally:
            in_flight.end()
        found: Found[V] = Found(state, mac, degraded, self._resolver)
        return found if self._coding is BYTES else self._coding.result(key, found)

    async def put(
        self,
        key: Key,
        value: V | Buffer,
        context: bytes | None = None,
        *,
        ttl_s: float | None = None,
        w: int | None = None,
        strict: bool | None = None,
        timeout_s: float | None = None,
    ) -> Written:
        """Write a key, and return once `w` nodes have stored it at the cluster's durability level.

        By default, the value replaces all current values of the key. With the `context` of a read,
        it replaces only the values that were read. With `context=CONCURRENT`, it is added as a
        sibling (a concurrent value). With `ttl_s`, the value expires after that many seconds.

        Raises UnavailableError (nothing was applied), OperationTimeoutError (the write may still
        take effect if `maybe_applied` is True), InvalidContextError, ValueTooLargeError,
        KeyTooLargeError, TooManySiblingsError, OverloadedError.
        """
        try:
            row = put_row(key, self._coding.encode(value), context, ttl_s)
            options = self._options(self._put_options, "w", w, strict, timeout_s)
            if self._opened:
                raw_key, raw_value = row[:2]
                if await self._check_plain(raw_key, raw_value, options):
                    return as_degraded(await self._write(row, options))
            return await self._write(row, options)
        except (InvalidContextError, WrongTypeError) as error:
            explain_swap(error, value, context)
            raise

    async def delete(
        self,
        key: Key,
        context: bytes | None = None,
        *,
        w: int | None = None,
        strict: bool | None = None,
        timeout_s: float | None = None,
    ) -> Written:
        """Delete the key by writing a tombstone. `context` and errors are the same as for `put`."""
        row = put_row(key, None, context, None)
        options = self._options(self._put_options, "w", w, strict, timeout_s)
        if self._opened:
            raw_key, raw_value = row[:2]
            if await self._check_plain(raw_key, raw_value, options):
                return as_degraded(await self._write(row, options))
        return await self._write(row, options)

    async def update(
        self,
        key: Key,
        change: Callable[[V | None], V | Buffer | None],
        *,
        resolver: Resolver[Any] | None = None,
        ttl_s: float | None = None,
        timeout_s: float | None = None,
    ) -> Written:
        """Read the key, call `change(value)`, and write the result with the context of the read.

        `change` is called once. It receives None for a missing key, and can return None to delete
        the key. If the key has siblings, `resolver` first merges them into one value. The new value
        keeps the old expiry unless `ttl_s` is given. If the write times out, it is retried. With a
        synchronous client, `change` runs in the calling thread and may use the client.

        Unless the client is strict, a key that no reachable node has counts as missing. If its
        owners were only away, their value and the new one become siblings. The result is `degraded`
        if the read or the write was.

        Within one process, updates of the same key run one at a time. If one takes more than 5 s,
        it continues, but the next one starts without waiting for it.

        Raises ConflictError if the key has siblings and there is no resolver. Also raises the
        errors of `get` and `put`.
        """
        budget = TimeBudget(timeout_s)
        turn, found = await self._begin_update(key, change, ttl_s, budget)
        with turn:
            changed = self._coding.changed(key, found, change, resolver)
            return await self._write_back(key, changed, found, budget, ttl_s)

    async def _begin_update(
        self, key: Key, change: Any, ttl_s: float | None, timeout_s: float | TimeBudget | None
    ) -> tuple[UpdateLock, Found]:
        """Do the first half of an `update`: lock the key within this process, and read it.

        Returns (lock, result of the read). The caller must release the lock. `change` and `ttl_s`
        are only validated here.
        """
        budget = TimeBudget.of(timeout_s)
        check_change(change, "found.context")
        ttl_ms_of(ttl_s)
        options = self._options(self._get_options, timeout_s=budget.timeout_s)
        budget.begin(overall_s(options.timeout_s))
        turn = await self._lock(key_bytes(key), budget)
        try:
            return turn, await RewriteReader(self._raw, key_bytes(key), budget).read_or_create()
        except BaseException:
            turn.end()
            raise

    async def get_many(
        self,
        keys: Iterable[Key],
        *,
        r: int | None = None,
        strict: bool | None = None,
        timeout_s: float | None = None,
    ) -> dict[Key, Found[V]]:
        """Read many keys and return a Found for each. Raises BatchError if some keys fail."""
        valid, invalid = valid_keys(keys)
        options = self._options(self._get_options, "r", r, strict, timeout_s)
        with self._in_flight:
            results = await self._shared.gets.find(keys_bytes(list(valid)), options, self._resolver)
        return self._coding.outcomes(valid, results, lambda found: found, invalid)

    async def put_many(
        self,
        items: Mapping[K, V | Buffer],
        *,
        contexts: Mapping[Any, bytes] | None = None,
        ttl_s: float | None = None,
        w: int | None = None,
        strict: bool | None = None,
        timeout_s: float | None = None,
    ) -> dict[Key, Written]:
        """Write many keys and return a Written for each. Raises BatchError if some keys fail.

        `contexts` maps keys to the contexts of their reads. Each key is written on its own, as by
        `put`, so the call is not atomic.
        """
        valid, invalid = valid_puts(self._coding.encode_all(items))
        options = self._options(self._put_options, "w", w, strict, timeout_s)
        return await self._write_many(valid, invalid, contexts, ttl_s, options)

    async def delete_many(
        self,
        keys: Iterable[Key],
        *,
        contexts: Mapping[Any, bytes] | None = None,
        w: int | None = None,
        strict: bool | None = None,
        timeout_s: float | None = None,
    ) -> dict[Key, Written]:
        """Delete many keys. `contexts`, the result and the errors are as for `put_many`."""
        valid, invalid = valid_keys(keys)
        options = self._options(self._put_options, "w", w, strict, timeout_s)
        return await self._write_many(valid, invalid, contexts, None, options)

    async def delete_prefix(
        self,
        prefix: Key,
        *,
        w: int | None = None,
        strict: bool | None = None,
        timeout_s: float | None = None,
    ) -> int:
        """Delete all keys that begin with `prefix`, and return how many there were.

        This drops the tables within `prefix`, with their records. A shared value is deleted as by
        `delete_key`. Exact keys stay. The call is not atomic, and a key that is written meanwhile
        may stay too. `timeout_s` applies to each request. Degraded deletes cause a RuntimeWarning.

        Raises BadRequestError for an empty prefix, BatchError if some deletes fail, and the errors
        of `keys`. After a failure, repeat the call.
        """
        client = self._raw.with_options(w=w, strict=strict, timeout_s=timeout_s)
        return await PrefixDeletion(client, prefix).run()

    def keys(
        self,
        prefix: Key = b"",
        *,
        after: Key | None = None,
        limit: int | None = None,
        partial: bool = False,
        r: int | None = None,
        timeout_s: float | None = None,
    ) -> AsyncRange[bytes]:
        """Iterate over the keys that begin with `prefix`, in byte order.

        Use `for` with a Client, and `async for` with an AsyncClient. Keys are fetched in pages. The
        cost depends on the number of matching keys, not on the total number of keys.

        - `after`: start after this key.
        - `limit`: stop after this many keys.
        - `r`: how many owners of each partition must list their keys.
        - `partial`: if fewer than `r` owners answer, continue and set the iterator's `degraded`
          flag instead of raising UnavailableError.
        - `timeout_s`: the timeout of each page.

        A key that exists throughout the iteration is yielded exactly once. A key that is written or
        deleted meanwhile may be skipped.
        """
        return self._range(ScanCursor(prefix, after, limit, partial, r, timeout_s), False)

    @overload
    def scan(
        self, prefix: Key = b"", *, values: Literal[True] = True, **terms: Unpack[ScanOptions]
    ) -> AsyncRange[tuple[bytes, Found[V]]]: ...

    @overload
    def scan(
        self, prefix: Key = b"", *, values: Literal[False], **terms: Unpack[ScanOptions]
    ) -> AsyncRange[bytes]: ...

    def scan(
        self,
        prefix: Key = b"",
        *,
        values: bool = True,
        after: Key | None = None,
        limit: int | None = None,
        partial: bool = False,
        r: int | None = None,
        timeout_s: float | None = None,
    ) -> AsyncRange[Any]:
        """Iterate over the keys that begin with `prefix`, yielding (key, Found) pairs.

        With `values=False`, yield only the keys. The other arguments are the same as for `keys`.
        Raises BatchError if some values cannot be read. If a degraded read finds no value for a
        listed key, the scan raises UnavailableError, or with `partial` sets its `degraded` flag.
        """
        return self._range(ScanCursor(prefix, after, limit, partial, r, timeout_s), values)

    def _check_usable(self) -> None:
        self._options(self._get_options)

    def _range(self, position: ScanCursor, values: bool) -> AsyncRange[Any]:
        self._check_usable()
        if values:
            return AsyncRange(position, self._more_rows, self._coding.decode_row)
        return AsyncRange(position, self._more_keys)

    async def _more_keys(self, position: ScanCursor) -> list[bytes]:
        """Fetch the next page of keys of a prefix query. Return [] when there are no more."""
        options = self._options(self._get_options, "r", position.r, None, position.timeout_s)
        with self._in_flight:
            timeout_s = self._shared.traffic.current_s(options.timeout_s)
            return await position.keys(self.session, options.request.quorum, timeout_s, False)

    async def _more_rows(self, position: ScanCursor) -> list[tuple[bytes, Found]]:
        """Fetch the next (key, Found) pairs of a scan. Return [] when there are no more."""

        async def get(keys: list[bytes]) -> Mapping[Any, Found]:
            return await self._raw.get_many(keys, r=position.r, timeout_s=position.timeout_s)

        return await position.rows(lambda: self._more_keys(position), get)

    @property
    def exact(self) -> AsyncExactKeys[V]:
        """The API for exact keys, which are linearizable and have a separate namespace."""
        return AsyncExactKeys(self._prepare_exact, self._coding)

    async def staleness(self, for_s: float = 5.0) -> Staleness:
        """Measure how likely a read is to miss a recent write, for each choice of R and W.

        For `for_s` seconds, this writes and reads 32 test keys named `dynamo-ray:staleness:…`, and
        then deletes them. Raises a DynamoError if no test reached all owners of its key.
        """
        from dynamo_ray.client.tracing.staleness import measure_staleness

        for_s, raw = timeout_of(for_s, "for_s"), self._raw
        await raw._open_session()
        return await measure_staleness(raw, for_s)

    async def usage(self, prefix: Key = b"", *, timeout_s: float = 4.0) -> Usage:
        """Count keys and bytes by the part after `prefix`, and find the keys that stand out.

        It covers ordinary keys, exact keys and Redis databases, and reads no value. After
        `timeout_s` it estimates the rest. Raises UnavailableError if no node can count, and
        OverloadedError if other calls of `usage` keep all nodes busy for that long.
        """
        from dynamo_ray.client.diagnosis.usage import measure_usage

        start, timeout_s = key_bytes(prefix), timeout_of(timeout_s)
        return await measure_usage(await self._open_session(), start, timeout_s)

    async def activity(self, for_s: float = 3.0) -> Activity:
        """Sample the busiest keys and clients for up to a minute, and fetch recent slow calls.

        Raises UnavailableError if no coordinator answers.
        """
        from dynamo_ray.client.diagnosis.activity import sample_activity

        for_s = timeout_of(for_s, "for_s")
        return await sample_activity(await self._open_session(), for_s)

    async def _open_session(self) -> Session:
        """Return the session, once it knows the cluster's members and settings."""
        self._options(self._get_options)  # refuses a closed client, and moves one in a test
        if self.session.opening is not None:
            await asyncio.wait([self.session.opening])
        return self.session

    def _direct_calls(self, background: BackgroundLoop, user: User) -> DirectCalls | None:
        if self._in_flight.move is not None:  # direct calls are bound to one session
            return None
        options = self._get_options, self._put_options
        ids = self._shared.exact_writes.generator
        terms = ids, *options, self._resolver, self._opened, background, user
        if isinstance(self._shared, SpannedSession):
            return SpannedDirectCalls(self._shared, *terms)
        requests = self._shared.single_requests
        return DirectCalls(requests, *terms) if isinstance(requests, SingleRequests) else None

    async def close(self, wait_s: float = 1.0) -> None:
        """Wait up to `wait_s` seconds for operations in flight, then close the client.

        Connections that other clients share stay open.
        """
        wait_s = closing_s_of(wait_s)
        if not self._in_flight.closed:
            self._check_loop()
            self._in_flight.closed = True
            if self._in_flight.move is not None:  # a copy of this client may have a newer session
                self._in_flight.move(self)
            try:
                await self._in_flight.drain(wait_s)
            except asyncio.CancelledError:
                await self._shared.leave(0)
                raise
            await self._shared.leave(wait_s)

    def _own_options(self) -> dict[str, Any]:
        """Return the arguments of `with_options` that give a new client this one's defaults."""
        timeout_s, reads, _ = self._get_options
        return {
            "r": reads.quorum or None,
            "w": self._put_options.request.quorum or None,
            "strict": reads.strict,
            "timeout_s": overall_s(timeout_s),
            "resolver": self._resolver,
            "trace": self._shared.on_trace,
        }

    def __reduce__(self) -> tuple[Any, ...]:
        if self._restore is None:
            raise TypeError(
                "this client cannot be pickled, because it does not know how to reconnect; create"
                " the client with dynamo_ray.async_client instead"
            )
        codec = {"codec": self._coding.codec} if self._coding.codec else {}
        return restored, (*self._restore, self._own_options() | codec)

    def __copy__(self) -> AsyncClient[V]:
        return self.with_options()

    def __repr__(self) -> str:
        return described("AsyncClient", self, self._coding, self._in_flight.closed)

    async def __aenter__(self) -> AsyncClient[V]:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _write_many(
        self,
        valid: Mapping[Key, bytes | None],
        invalid: dict[Any, DynamoError],
        contexts: Mapping[Key, bytes] | None,
        ttl_s: float | None,
        options: BatchOptions,
    ) -> dict[Key, Written]:
        refused, degraded = await self._check_all_plain(valid, options)
        if refused:
            valid = {key: value for key, value in valid.items() if key not in refused}
            invalid = invalid | refused
        if invalid and isinstance(contexts, Mapping):
            contexts = {key: context for key, context in contexts.items() if key not in invalid}
        columns = put_columns(list(valid), list(valid.values()), contexts, ttl_s)
        with self._in_flight:
            results = await self._shared.puts.many(columns, options)
        if degraded:
            results = [
                as_degraded(one) if key in degraded and not isinstance(one, Exception) else one
                for key, one in zip(valid, results, strict=True)
            ]
        return outcomes_of(valid, results, written_of, invalid)


def described(kind: str, client: AsyncClient[Any] | None, coding: Coding, is_closed: bool) -> str:
    """Return the `repr` of a client, without contacting the cluster."""
    parts = []
    with contextlib.suppress(ValueError):  # the config has a newer format
        parts += [repr(client.session.config.name)] if client else []
    parts += [f"codec={coding.codec.name!r}"] if coding.codec else []
    parts += ["closed"] if is_closed else [] if client else ["not yet connected"]
    return f"{kind}({', '.join(parts)})"
