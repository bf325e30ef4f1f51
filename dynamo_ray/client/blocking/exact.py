"""The synchronous API for exact keys (`Client.exact`), a wrapper around AsyncExactKeys."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Generic, Literal, Unpack, overload

from dynamo_ray.client.add_ons import ExactAddOns
from dynamo_ray.client.arguments import K, Key, items_of, read_keys
from dynamo_ray.client.blocking.background import detach_call
from dynamo_ray.client.blocking.methods import documented_like, wraps_async
from dynamo_ray.client.coding import BYTES
from dynamo_ray.client.exact.api import AsyncExactKeys, wait_limit_of
from dynamo_ray.client.exact.locks import Lock
from dynamo_ray.client.options import (
    Buffer,
    ExactPutManyOptions,
    ExactPutOptions,
    TimeoutOption,
)
from dynamo_ray.client.ranges import ExactScanOptions, Range, ScanCursor
from dynamo_ray.client.results import ExactFound, ExactWritten
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.client.update_queue import SyncUpdateLock
from dynamo_ray.resolvers import V

if TYPE_CHECKING:
    from dynamo_ray.client.blocking.client import Client

CONNECT_S = 60.0  # the most that a wait spends on connecting a client that was forked or unpickled


class ExactKeys(ExactAddOns, Generic[V]):
    """The API for exact (linearizable) keys, available as `client.exact`.

    Every read returns the latest value, and conditional writes are atomic. Exact keys have a
    separate namespace. An operation raises UnavailableError unless a majority of the key's owners
    is reachable. It can also raise ConditionFailedError and the same errors as for ordinary keys.
    """

    def __init__(self, client: Client[V]) -> None:
        self._client = client
        self._coding = client._coding

    def _run(
        self,
        operation: Callable[[AsyncExactKeys], Coroutine[Any, Any, Any]],
        timeout_s: float | None = None,
    ) -> Any:
        return self._client._run(lambda client: operation(client.exact), timeout_s)

    @documented_like(AsyncExactKeys.get)
    def get(self, key: Key, **options: Unpack[TimeoutOption]) -> ExactFound[V]:
        direct = self._client._direct()
        found = None if direct is None else direct.get_exact(key, options, self._client._options)
        if found is None:
            found = self._call("get", key, **options)
        return found if self._coding is BYTES else self._coding.result(key, found)

    @documented_like(AsyncExactKeys.wait)
    def wait(self, key: Key, *, after: int, timeout_s: float | None = None) -> ExactFound[V]:
        async def detached(exact: AsyncExactKeys) -> ExactFound:
            detach_call()
            return await exact.wait(key, after=after, timeout_s=timeout_s)

        found: ExactFound[V] = self._run(detached, min(wait_limit_of(timeout_s), CONNECT_S))
        return self._coding.result(key, found)

    @documented_like(AsyncExactKeys.put)
    def put(self, key: Key, value: V | Buffer, **options: Unpack[ExactPutOptions]) -> ExactWritten:
        written: ExactWritten = self._call("put", key, self._coding.encode(value), **options)
        return written

    @wraps_async(AsyncExactKeys.delete)
    def delete(self, key: Key, **options: Any) -> Any:
        return self._call("delete", key, **options)

    @wraps_async(AsyncExactKeys.add)
    def add(self, key: Key, amount: int = 1, **options: Any) -> Any:
        return self._call("add", key, amount, **options)

    @wraps_async(AsyncExactKeys.renew)
    def renew(self, key: Key, ttl_s: float, **options: Any) -> Any:
        return self._call("renew", key, ttl_s, **options)

    def update(
        self,
        key: Key,
        change: Callable[[V | None], V | Buffer | None],
        *,
        ttl_s: float | None = None,
        timeout_s: float | None = None,
    ) -> ExactWritten:
        """Atomically replace the key's value with `change(value)`, using compare-and-set.

        `change` runs in the calling thread and may use this client. It receives None for a missing
        key, and can return None to delete the key. The new value keeps the old expiry unless
        `ttl_s` is given.

        If another write gets in between, the update is retried, so `change` may run several times.
        Raises ConditionFailedError if every attempt conflicts, and otherwise the errors of `put`.
        """
        budget = TimeBudget(timeout_s)
        with SyncUpdateLock() as turn:
            found: ExactFound = self._run(
                lambda exact: turn.begin(exact._begin_update, key, change, ttl_s, budget),
                timeout_s,
            )
            tries = 0
            while True:
                changed = self._coding.changed(key, found, change)
                outcome = self._call("_write_back", key, changed, found, tries, ttl_s, budget)
                if isinstance(outcome, ExactWritten):
                    return outcome
                found, tries = outcome, tries + 1

    @documented_like(AsyncExactKeys.get_many)
    def get_many(
        self, keys: Iterable[Key], **options: Unpack[TimeoutOption]
    ) -> dict[Key, ExactFound[V]]:
        return self._coding.results(self._call_many("get_many", read_keys(keys), **options))

    @documented_like(AsyncExactKeys.put_many)
    def put_many(
        self, items: Mapping[K, V | Buffer], **options: Unpack[ExactPutManyOptions]
    ) -> dict[Key, ExactWritten]:
        return self._call_many("put_many", self._coding.encode_all(items), **options)

    @wraps_async(AsyncExactKeys.delete_many)
    def delete_many(self, keys: Iterable[Key], **options: Any) -> Any:
        return self._call_many("delete_many", read_keys(keys), **options)

    @wraps_async(AsyncExactKeys.renew_many)
    def renew_many(self, keys: Iterable[Key], ttl_s: float, **options: Any) -> Any:
        return self._call_many("renew_many", read_keys(keys), ttl_s=ttl_s, **options)

    @wraps_async(AsyncExactKeys.add_many)
    def add_many(self, amounts: Mapping[Any, int], **options: Any) -> Any:
        return self._call_many("add_many", items_of(amounts, "add_many"), **options)

    @documented_like(AsyncExactKeys.lock)
    def lock(self, key: Key, *, ttl_s: float = 30.0, wait_s: float | None = None) -> Lock:
        return Lock(self._client._raw.exact, key, ttl_s, wait_s)

    @documented_like(AsyncExactKeys.keys)
    def keys(
        self,
        prefix: Key = b"",
        *,
        after: Key | None = None,
        limit: int | None = None,
        partial: bool = False,
        timeout_s: float | None = None,
    ) -> Range[bytes]:
        return self._range(ScanCursor(prefix, after, limit, partial, None, timeout_s), False)

    @overload
    def scan(
        self, prefix: Key = b"", *, values: Literal[True] = True, **terms: Unpack[ExactScanOptions]
    ) -> Range[tuple[bytes, ExactFound[V]]]: ...

    @overload
    def scan(
        self, prefix: Key = b"", *, values: Literal[False], **terms: Unpack[ExactScanOptions]
    ) -> Range[bytes]: ...

    @documented_like(AsyncExactKeys.scan)
    def scan(
        self,
        prefix: Key = b"",
        *,
        values: bool = True,
        after: Key | None = None,
        limit: int | None = None,
        partial: bool = False,
        timeout_s: float | None = None,
    ) -> Range[Any]:
        return self._range(ScanCursor(prefix, after, limit, partial, None, timeout_s), values)
