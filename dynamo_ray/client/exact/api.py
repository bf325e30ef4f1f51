"""The API for exact (linearizable) keys: `AsyncClient.exact`, and its wrapper `Client.exact`.

Each write has a unique id, so it is applied at most once even if it is resent.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Literal, Unpack, overload

from dynamo_ray.client.add_ons import AsyncExactAddOns, ExactAddOns
from dynamo_ray.client.arguments import (
    Checked,
    K,
    Key,
    check_change,
    distinct_keys,
    items_of,
    key_bytes,
    keys_bytes,
    read_keys,
    ttl_ms_of,
    valid_items,
    valid_puts,
    value_bytes,
)
from dynamo_ray.client.blocking.background import detach_call
from dynamo_ray.client.blocking.methods import BlockingClient, documented_like, wraps_async
from dynamo_ray.client.coding import BYTES
from dynamo_ray.client.exact.arguments import (
    ANY,
    add_of,
    amount_bytes,
    conditions_of,
    delete_of,
    put_of,
    renew_of,
    renewal_ms_of,
    version_of,
    wait_limit_of,
)
from dynamo_ray.client.exact.lock_driver import CONNECT_S
from dynamo_ray.client.exact.locks import AsyncLock, Lock
from dynamo_ray.client.exact.operations import ExactResult, found_of
from dynamo_ray.client.exact.writer import ExactWriter, refusal_of
from dynamo_ray.client.options import Buffer, ExactPutManyOptions, ExactPutOptions, TimeoutOption
from dynamo_ray.client.prefix_deletion import PrefixDeletion
from dynamo_ray.client.ranges import AsyncRange, ExactScanOptions, Range, ScanCursor
from dynamo_ray.client.results import ExactFound, ExactWritten
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.client.update_queue import SyncUpdateLock, UpdateLock
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.client.exact import ExactWrite
from dynamo_ray.core.client.timeouts import overall_s, queueing_s
from dynamo_ray.core.messages.exact import Kind
from dynamo_ray.core.versions.expiry import KEEP_TTL
from dynamo_ray.errors import BadRequestError, ConditionFailedError, DynamoError
from dynamo_ray.process import runtime
from dynamo_ray.resolvers import V

UPDATE_TRIES = 50
# The initial and the maximum limit of the random back-off between attempts of an update.
PAUSE_S = 0.002
MAX_PAUSE_S = 0.5


class AsyncExactKeys[V = bytes](ExactWriter, AsyncExactAddOns):
    """The methods of ExactKeys as coroutines, available as `exact` of an AsyncClient."""

    @property
    def _raw(self: AsyncExactKeys[Any]) -> AsyncExactKeys:
        """A view of this API that reads and writes plain bytes, bypassing the codec."""
        return self if self._coding is BYTES else AsyncExactKeys(self._prepare)

    def _with_timeout(self, timeout_s: float | None) -> AsyncExactKeys[V]:
        return AsyncExactKeys(lambda _: self._prepare(timeout_s), self._coding)

    async def _connected(self, timeout_s: float | None = None) -> AsyncExactKeys[V]:
        """Return this API once its client is connected."""
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self._prepare.__self__, "exact")  # type: ignore[attr-defined]

    # ---- one key

    async def get(self, key: Key, *, timeout_s: float | None = None) -> ExactFound[V]:
        """Return the latest value of the key, with its version.

        Raises UnavailableError, OperationTimeoutError, OverloadedError.
        """
        shared, in_flight, options = self._prepare(timeout_s)
        row, sender = (key_bytes(key),), shared.single_requests.sender
        future = None if sender is None else sender.submit(row, options, True)
        with in_flight:
            found = found_of(await (future or shared.exact_gets.one(row, options, in_flight)))
        return found if self._coding is BYTES else self._coding.result(key, found)

    async def wait(self, key: Key, *, after: int, timeout_s: float | None = None) -> ExactFound[V]:
        """Wait until the key has changed from version `after`, and return its latest state.

        Any other version, a deletion and an expiry all count as changes. With `after=0`, wait until
        the key has a value. The result is the same as from `get`, so it may skip states in between.

        By default, the wait has no limit and outlasts failures of the cluster. After `timeout_s`,
        raises OperationTimeoutError if the key has not changed, or UnavailableError or
        OverloadedError if it could not be read. Raises ClosedError if the client is closed.
        """
        encoded, version = key_bytes(key), version_of("after", after)
        limit_s = wait_limit_of(timeout_s)
        shared, in_flight, options = self._prepare(None)
        found: ExactFound[Any] = await shared.waits.wait(
            encoded, version, limit_s, in_flight, options.timeout_s
        )
        return self._coding.result(key, found)

    async def put(
        self,
        key: Key,
        value: V | Buffer,
        *,
        if_absent: bool = False,
        if_version: int = ANY,
        ttl_s: float | None = None,
        timeout_s: float | None = None,
    ) -> ExactWritten:
        """Write an exact key, either unconditionally or only if a condition holds.

        With `if_absent=True`, the key must not exist. With `if_version`, it must have that version
        number. If the condition fails, ConditionFailedError is raised and the key is unchanged. If
        `ttl_s` is given, the value expires after that many seconds.

        Also raises the same errors as `get`. After an OperationTimeoutError whose `maybe_applied`
        is True, the write may have been applied or may still take effect.
        """
        write = put_of(key, self._coding.encode(value), if_absent, if_version, ttl_s)
        return written_of(await self._write(write, timeout_s))

    async def delete(
        self, key: Key, *, if_version: int = ANY, timeout_s: float | None = None
    ) -> ExactWritten:
        """Delete the key. `if_version` and errors are the same as for `put`."""
        await self._write(delete_of(key, if_version), timeout_s)
        return ExactWritten(0)

    async def add(
        self,
        key: Key,
        amount: int = 1,
        *,
        ttl_s: float | None = None,
        timeout_s: float | None = None,
    ) -> int:
        """Atomically add `amount` to the integer stored in the key as decimal text; return the sum.

        A missing key is created, starting from 0. `ttl_s` applies only when the key is created. The
        addition is applied at most once, even if the client resends the request.

        Raises NotANumberError if the value is not an integer or the sum does not fit in 64 bits.
        Also raises the same errors as `put`.
        """
        self._coding.check_can_count()
        return sum_of(await self._write(add_of(key, amount, ttl_s), timeout_s))

    async def renew(
        self, key: Key, ttl_s: float, *, if_version: int = ANY, timeout_s: float | None = None
    ) -> ExactWritten:
        """Make the key's value expire `ttl_s` seconds from now, without sending the value again.

        As with `put`, the value never expires early, and the key gets a new version. Pass
        `if_version` to renew a lock, so that you cannot renew another program's.

        Raises ConditionFailedError if the key is missing, has expired, or has another version than
        `if_version`. Also raises the same errors as `put`.
        """
        return written_of(await self._write(renew_of(key, ttl_s, if_version), timeout_s))

    async def update(
        self,
        key: Key,
        change: Callable[[V | None], V | Buffer | None],
        *,
        ttl_s: float | None = None,
        timeout_s: float | None = None,
    ) -> ExactWritten:
        """Atomically replace the key's value with `change(value)`, using compare-and-set.

        `change` receives None for a missing key, and can return None to delete the key. The new
        value keeps the old expiry unless `ttl_s` is given. With a synchronous client, `change` runs
        in the calling thread and may use the client.

        If another write gets in between, the update is retried, so `change` may run several times.
        Raises ConditionFailedError if every attempt conflicts, and otherwise the errors of `put`.
        """
        budget = TimeBudget(timeout_s)
        turn, found = await self._begin_update(key, change, ttl_s, budget)
        with turn:
            tries = 0
            while True:
                changed = self._coding.changed(key, found, change)
                outcome = await self._write_back(key, changed, found, tries, ttl_s, budget)
                if isinstance(outcome, ExactWritten):
                    return outcome
                found, tries = outcome, tries + 1

    async def _begin_update(
        self, key: Key, change: Any, ttl_s: float | None, timeout_s: float | TimeBudget | None
    ) -> tuple[UpdateLock, ExactFound]:
        """Do the first half of an `update`: lock the key within this process, and read it.

        Returns (lock, result of the read). The caller must release the lock. `change` and `ttl_s`
        are only validated here.
        """
        budget = TimeBudget.of(timeout_s)
        check_change(change, "found.version")
        ttl_ms_of(ttl_s)
        shared, _, options = self._prepare(budget.timeout_s)
        budget.begin(overall_s(options.timeout_s))
        with budget.step(queueing_s(options.timeout_s)) as left_s:
            turn = await shared.exact_locks.take(key_bytes(key), left_s)
        try:
            with budget.step() as left_s:
                return turn, await self._raw.get(key, timeout_s=left_s)
        except BaseException:
            turn.end()
            raise

    async def _write_back(
        self,
        key: Key,
        changed: Any,
        found: ExactFound,
        tries: int,
        ttl_s: float | None,
        timeout_s: float | TimeBudget | None,
    ) -> ExactWritten | ExactFound:
        """Do the second half of an `update`: store `changed` unless the key was written meanwhile.

        `found` is the update's read of the key, and `tries` counts its attempts so far. Returns an
        ExactWritten on success. On a conflict, returns a fresh read for the next attempt, or raises
        ConditionFailedError if the attempts or `timeout_s` are used up.
        """
        budget = TimeBudget.of(timeout_s)
        value = None if changed is None else value_bytes(changed)
        kind = Kind.DELETE if value is None else Kind.PUT
        keeps_expiry = value is not None and ttl_s is None and found.left_s is not None
        ttl_ms = KEEP_TTL if keeps_expiry else 0 if value is None else ttl_ms_of(ttl_s)
        write = ExactWrite(key_bytes(key), value, kind, found.version, ttl_ms)
        try:
            with budget.step() as left_s:
                result = await self._write(write, left_s, is_repeated=True)
            return ExactWritten(0) if value is None else written_of(result)
        except ConditionFailedError:
            if tries >= UPDATE_TRIES or budget.is_exhausted:
                raise
        with budget.step():
            await runtime.sleep(Backoff(PAUSE_S, MAX_PAUSE_S, runtime.rng()).nth_s(tries))
        with budget.step() as left_s:
            return await self._raw.get(key, timeout_s=left_s)

    def lock(self, key: Key, *, ttl_s: float = 30.0, wait_s: float | None = None) -> AsyncLock:
        """Return a context manager that holds the exact key `key` as a cluster-wide lock.

        Entering waits for the lock, and raises LockBusyError if it is still held after `wait_s`.
        The lock is renewed in the background, and expires `ttl_s` after its holder has died. Its
        `version` is a fencing token. If it cannot be renewed, `is_held`, `check` and `wait_lost`
        say so before it expires, and leaving the block raises LockLostError.
        """
        return AsyncLock(self._raw, key, ttl_s, wait_s)

    # ---- many keys (not atomic across keys)

    async def get_many(
        self, keys: Iterable[Key], *, timeout_s: float | None = None
    ) -> dict[Key, ExactFound[V]]:
        """Read many keys and return an ExactFound for each. Raises BatchError if some keys fail."""
        valid, invalid = valid_items(distinct_keys(keys))
        shared, in_flight, options = self._prepare(timeout_s)
        with in_flight:
            results = await shared.exact_gets.many((keys_bytes(list(valid)),), options)
        return self._coding.outcomes(valid, results, lambda some: map(found_of, some), invalid)

    async def put_many(
        self,
        items: Mapping[K, V | Buffer],
        *,
        if_absent: bool = False,
        if_versions: Mapping[Any, int] | None = None,
        ttl_s: float | None = None,
        timeout_s: float | None = None,
    ) -> dict[Key, ExactWritten]:
        """Write many keys, checking each condition separately. Raises BatchError if some fail.

        `if_versions` maps keys to the versions that they must have. Each key is written on its own,
        as by `put`, so the call is not atomic.
        """
        checked, ttl_ms = valid_puts(self._coding.encode_all(items)), ttl_ms_of(ttl_s)
        return await self._write_many(Kind.PUT, checked, ttl_ms, timeout_s, if_versions, if_absent)

    async def delete_many(
        self,
        keys: Iterable[Key],
        *,
        if_versions: Mapping[Any, int] | None = None,
        timeout_s: float | None = None,
    ) -> dict[Key, ExactWritten]:
        """Delete many keys. `if_versions`, the result and the errors are as for `put_many`."""
        checked = valid_items(distinct_keys(keys))
        return await self._write_many(Kind.DELETE, checked, 0, timeout_s, if_versions)

    async def renew_many(
        self,
        keys: Iterable[Key],
        ttl_s: float,
        *,
        if_versions: Mapping[Any, int] | None = None,
        timeout_s: float | None = None,
    ) -> dict[Key, ExactWritten]:
        """Reset the TTL of many keys. `if_versions`, result and errors are as for `put_many`."""
        checked, ttl_ms = valid_items(distinct_keys(keys)), renewal_ms_of(ttl_s)
        return await self._write_many(Kind.RENEW, checked, ttl_ms, timeout_s, if_versions)

    async def add_many(
        self,
        amounts: Mapping[Any, int],
        *,
        ttl_s: float | None = None,
        timeout_s: float | None = None,
    ) -> dict[Key, int]:
        """Add an amount to each key and return the sums by key. Raises BatchError if some fail."""
        self._coding.check_can_count()
        texts: dict[Key, bytes] = {}
        invalid: dict[Any, DynamoError] = {}
        for key, amount in items_of(amounts, "add_many").items():
            try:
                texts[key] = amount_bytes(amount)
            except BadRequestError as error:
                invalid[key] = error
        valid, unusable = valid_items(texts)
        checked = valid, invalid | unusable
        return await self._write_many(Kind.ADD, checked, ttl_ms_of(ttl_s), timeout_s)

    async def _write_many(
        self,
        kind: Kind,
        checked: Checked,
        ttl_ms: int,
        timeout_s: float | None,
        if_versions: Mapping[Key, int] | None = None,
        if_absent: bool = False,
    ) -> dict[Key, Any]:
        valid, invalid = checked
        conditions = conditions_of(valid, invalid, if_absent, if_versions)
        writes = {
            key: ExactWrite(key_bytes(key), value, kind, condition, ttl_ms)
            for (key, value), condition in zip(valid.items(), conditions, strict=True)
        }
        results = await self._write_all(writes, timeout_s)
        convert = _RESULTS.get(kind, written_of)
        return self._coding.outcomes(valid, results, lambda some: map(convert, some), invalid)

    # ---- prefix queries

    async def delete_prefix(self, prefix: Key, *, timeout_s: float | None = None) -> int:
        """Delete all exact keys that begin with `prefix`, and return how many there were.

        The call is not atomic. `timeout_s` and the errors are as for `client.delete_prefix`.
        """
        return await PrefixDeletion(self._raw._with_timeout(timeout_s), prefix).run()

    async def _delete_listed(self, keys: Sequence[bytes]) -> dict[Key, ExactWritten]:
        return await self.delete_many(keys)

    async def _forget_tables(self, prefix: bytes) -> None:
        """Do nothing, because the rows of a table are ordinary keys."""

    def keys(
        self,
        prefix: Key = b"",
        *,
        after: Key | None = None,
        limit: int | None = None,
        partial: bool = False,
        timeout_s: float | None = None,
    ) -> AsyncRange[bytes]:
        """Iterate over the exact keys that begin with `prefix`, in byte order.

        A majority of each partition's owners must reply. Expired keys are not listed. The arguments
        have the same meaning as for `client.keys`.
        """
        return self._range(ScanCursor(prefix, after, limit, partial, None, timeout_s), False)

    @overload
    def scan(
        self, prefix: Key = b"", *, values: Literal[True] = True, **terms: Unpack[ExactScanOptions]
    ) -> AsyncRange[tuple[bytes, ExactFound[V]]]: ...

    @overload
    def scan(
        self, prefix: Key = b"", *, values: Literal[False], **terms: Unpack[ExactScanOptions]
    ) -> AsyncRange[bytes]: ...

    def scan(
        self,
        prefix: Key = b"",
        *,
        values: bool = True,
        after: Key | None = None,
        limit: int | None = None,
        partial: bool = False,
        timeout_s: float | None = None,
    ) -> AsyncRange[Any]:
        """Iterate over the exact keys that begin with `prefix`, yielding (key, ExactFound) pairs.

        Each value was current at some point after the scan began. With `values=False`, yield only
        the keys. The other arguments are the same as for `keys`.
        """
        return self._range(ScanCursor(prefix, after, limit, partial, None, timeout_s), values)

    def _range(self, position: ScanCursor, values: bool) -> AsyncRange[Any]:
        if values:
            return AsyncRange(position, self._more_rows, self._coding.decode_row)
        return AsyncRange(position, self._more_keys)

    async def _more_keys(self, position: ScanCursor) -> list[bytes]:
        """Fetch the next page of keys of a prefix query. Return [] when there are no more."""
        shared, in_flight, options = self._prepare(position.timeout_s)
        with in_flight:
            return await position.keys(shared.session, 0, options.timeout_s, True)

    async def _more_rows(self, position: ScanCursor) -> list[tuple[bytes, ExactFound]]:
        """Fetch the next (key, ExactFound) pairs of a scan. Return [] when there are no more."""

        async def get(keys: list[bytes]) -> Mapping[Any, ExactFound]:
            return await self._raw.get_many(keys, timeout_s=position.timeout_s)

        return await position.rows(lambda: self._more_keys(position), get)


class ExactKeys[V = bytes](ExactAddOns):
    """The API for exact keys, available as `client.exact`.

    Every read returns the latest value, and conditional writes are atomic. Exact keys have a
    separate namespace. An operation raises UnavailableError unless a majority of the key's owners
    is reachable. It can also raise ConditionFailedError and the same errors as for ordinary keys.
    """

    def __init__(self, client: BlockingClient) -> None:
        self._client = client
        self._coding = client._coding

    def _run(
        self,
        operation: Callable[[AsyncExactKeys], Coroutine[Any, Any, Any]],
        timeout_s: float | None = None,
    ) -> Any:
        return self._client._run(lambda client: operation(client.exact), timeout_s)

    def _write_here(
        self,
        build: Callable[..., ExactWrite],
        /,
        *args: Any,
        timeout_s: float | None = None,
        **options: Any,
    ) -> ExactResult | None:
        """Send the write `build(*args, **options)` from the calling thread, and return its result.

        None means that nothing was written, and the caller must use the background loop instead.
        """
        direct = self._client._direct()
        if direct is None:
            return None
        try:
            write = build(*args, **options)
        except TypeError:  # the slow path raises it with the name of the public method
            return None
        result = direct.write_exact(write, timeout_s, self._client._options)
        if result and result.outcome and (refusal := refusal_of(result, write, write.key)):
            self._coding.decode_error(refusal)
            raise refusal
        return result

    @documented_like(AsyncExactKeys.get)
    def get(self, key: Key, **options: Unpack[TimeoutOption]) -> ExactFound[V]:
        direct = self._client._direct()
        found = None if direct is None else direct.get_exact(key, options, self._client._options)
        if found is None:
            found = self._call(AsyncExactKeys.get, key, **options)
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
        encoded = self._coding.encode(value)
        if result := self._write_here(put_of, key, encoded, **options):
            return written_of(result)
        written: ExactWritten = self._call(AsyncExactKeys.put, key, encoded, **options)
        return written

    @wraps_async(AsyncExactKeys.delete)
    def delete(self, key: Key, **options: Any) -> Any:
        if self._write_here(delete_of, key, **options):
            return ExactWritten(0)
        return self._call(AsyncExactKeys.delete, key, **options)

    @wraps_async(AsyncExactKeys.add)
    def add(self, key: Key, amount: int = 1, **options: Any) -> Any:
        self._coding.check_can_count()
        if result := self._write_here(add_of, key, amount, **options):
            return sum_of(result)
        return self._call(AsyncExactKeys.add, key, amount, **options)

    @wraps_async(AsyncExactKeys.renew)
    def renew(self, key: Key, ttl_s: float, **options: Any) -> Any:
        if result := self._write_here(renew_of, key, ttl_s, **options):
            return written_of(result)
        return self._call(AsyncExactKeys.renew, key, ttl_s, **options)

    @documented_like(AsyncExactKeys.update)
    def update(
        self,
        key: Key,
        change: Callable[[V | None], V | Buffer | None],
        *,
        ttl_s: float | None = None,
        timeout_s: float | None = None,
    ) -> ExactWritten:
        budget = TimeBudget(timeout_s)
        with SyncUpdateLock() as turn:
            found: ExactFound = self._run(
                lambda exact: turn.begin(exact._begin_update, key, change, ttl_s, budget),
                timeout_s,
            )
            tries = 0
            while True:
                changed = self._coding.changed(key, found, change)
                outcome = self._call(
                    AsyncExactKeys._write_back, key, changed, found, tries, ttl_s, budget
                )
                if isinstance(outcome, ExactWritten):
                    return outcome
                found, tries = outcome, tries + 1

    @documented_like(AsyncExactKeys.get_many)
    def get_many(
        self, keys: Iterable[Key], **options: Unpack[TimeoutOption]
    ) -> dict[Key, ExactFound[V]]:
        return self._coding.results(
            self._call_many(AsyncExactKeys.get_many, read_keys(keys), **options)
        )

    @documented_like(AsyncExactKeys.put_many)
    def put_many(
        self, items: Mapping[K, V | Buffer], **options: Unpack[ExactPutManyOptions]
    ) -> dict[Key, ExactWritten]:
        return self._call_many(AsyncExactKeys.put_many, self._coding.encode_all(items), **options)

    @wraps_async(AsyncExactKeys.delete_many)
    def delete_many(self, keys: Iterable[Key], **options: Any) -> Any:
        return self._call_many(AsyncExactKeys.delete_many, read_keys(keys), **options)

    @wraps_async(AsyncExactKeys.renew_many)
    def renew_many(self, keys: Iterable[Key], ttl_s: float, **options: Any) -> Any:
        return self._call_many(AsyncExactKeys.renew_many, read_keys(keys), ttl_s=ttl_s, **options)

    @wraps_async(AsyncExactKeys.add_many)
    def add_many(self, amounts: Mapping[Any, int], **options: Any) -> Any:
        self._coding.check_can_count()
        return self._call_many(AsyncExactKeys.add_many, items_of(amounts, "add_many"), **options)

    @documented_like(AsyncExactKeys.lock)
    def lock(self, key: Key, *, ttl_s: float = 30.0, wait_s: float | None = None) -> Lock:
        return Lock(self, key, ttl_s, wait_s)

    @wraps_async(AsyncExactKeys.delete_prefix)
    def delete_prefix(self, prefix: Key, **options: Any) -> Any:
        return self._call(AsyncExactKeys.delete_prefix, prefix, **options)

    @documented_like(AsyncExactKeys.keys)
    def keys(self, prefix: Key = b"", **terms: Unpack[ExactScanOptions]) -> Range[bytes]:
        return self._range(ExactKeys.keys, prefix, False, terms)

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
        self, prefix: Key = b"", *, values: bool = True, **terms: Unpack[ExactScanOptions]
    ) -> Range[Any]:
        return self._range(ExactKeys.scan, prefix, values, terms)


def written_of(result: ExactResult) -> ExactWritten:
    return tuple.__new__(ExactWritten, (result.version,))  # skips the constructor's Python code


def sum_of(result: ExactResult) -> int:
    return int(result.value or b"0")


_RESULTS: Mapping[Kind, Callable[[ExactResult], Any]] = {
    Kind.ADD: sum_of,
    Kind.DELETE: lambda _: ExactWritten(0),
}
