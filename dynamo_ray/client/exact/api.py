"""The asyncio API for exact (linearizable) keys, available as `AsyncClient.exact`.

Each write has a unique id, so it is applied at most once even if it is resent.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Generic, Literal, NamedTuple, Unpack, overload

from dynamo_ray.client.add_ons import AsyncExactAddOns
from dynamo_ray.client.arguments import (
    K,
    Key,
    bool_of,
    check_change,
    check_per_key,
    distinct_keys,
    int_of,
    items_of,
    key_bytes,
    keys_bytes,
    seconds_of,
    ttl_ms_of,
    valid_items,
    valid_puts,
    value_bytes,
)
from dynamo_ray.client.coding import BYTES, Coding
from dynamo_ray.client.exact.locks import AsyncLock
from dynamo_ray.client.exact.operations import ExactResult, ForgottenError, found_of
from dynamo_ray.client.old_names import with_old_names
from dynamo_ray.client.options import (
    Buffer,
)
from dynamo_ray.client.ranges import AsyncRange, ExactScanOptions, ScanCursor
from dynamo_ray.client.results import ExactFound, ExactWritten
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.reply_errors import outcomes_of
from dynamo_ray.client.transport.shared_sessions import SharedSession
from dynamo_ray.client.update_queue import UpdateLock
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.messages.exact import LATER_KINDS, End, Kind
from dynamo_ray.core.versions.expiry import KEEP_TTL
from dynamo_ray.errors import (
    BadRequestError,
    ConditionFailedError,
    DynamoError,
    NotANumberError,
    OperationTimeoutError,
    OverloadedError,
    UnavailableError,
    shown,
)
from dynamo_ray.process import runtime
from dynamo_ray.resolvers import V

FORGOTTEN_TRIES = 5
UNKNOWN_TRIES = 5
UPDATE_TRIES = 50
UNKNOWN_PAUSE_S = 0.1
# The initial and the maximum limit of the random back-off between attempts of an update.
PAUSE_S = 0.002
MAX_PAUSE_S = 0.5
INT64_LIMIT = 2**63

# Takes a time-out; returns the session, the counter of this client's operations, and the options.
Prepare = Callable[[float | None], tuple[SharedSession, Any, BatchOptions]]


# None is not the default, so that passing None by mistake cannot disable the condition.
class _Any:
    def __repr__(self) -> str:
        return "any"


ANY: Any = _Any()


class Writes(NamedTuple):
    kind: Kind
    keys: Sequence[Key]
    values: Sequence[bytes | None]
    conditions: Sequence[int | None]
    ttl_ms: int = 0


@with_old_names("begin_update", "more_keys", "more_rows", "write_back")
class AsyncExactKeys(AsyncExactAddOns, Generic[V]):
    """The API for exact (linearizable) keys, available as `client.exact`.

    Every read returns the latest value, and conditional writes are atomic. Exact keys have a
    separate namespace. An operation raises UnavailableError unless a majority of the key's owners
    is reachable. It can also raise ConditionFailedError and the same errors as for ordinary keys.
    """

    def __init__(self, prepare: Prepare, coding: Coding = BYTES) -> None:
        self._prepare = prepare
        self._coding = coding

    @property
    def _raw(self: AsyncExactKeys[Any]) -> AsyncExactKeys:
        """The same keys without the codec."""
        return self if self._coding is BYTES else AsyncExactKeys(self._prepare)

    def _with_timeout(self, timeout_s: float | None) -> AsyncExactKeys[V]:
        return AsyncExactKeys(lambda _: self._prepare(timeout_s), self._coding)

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
        """Wait until the key has changed since it had the version `after`, and return its state.

        That is the case once the key has a higher version, or has been deleted or has expired. With
        `after=0`, wait until the key has a value. The result is the latest state, as from `get`, so
        states in between may be skipped.

        Without `timeout_s`, the wait has no limit and outlasts failures of the cluster. Otherwise
        raises OperationTimeoutError if the key has not changed in time, or UnavailableError or
        OverloadedError if it could not be read. Raises ClosedError if the client is closed.
        """
        encoded, version = key_bytes(key), version_of("after", after)
        limit_s = wait_limit_of(timeout_s)
        shared, in_flight, _ = self._prepare(None)
        found: ExactFound[Any] = await shared.waits.wait(encoded, version, limit_s, in_flight)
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
        condition = condition_of(if_absent, if_version)
        row = key_bytes(key), self._coding.encode(value), int(Kind.PUT), condition, ttl_ms_of(ttl_s)
        return written_of(await self._write(row, timeout_s))

    async def delete(
        self, key: Key, *, if_version: int = ANY, timeout_s: float | None = None
    ) -> ExactWritten:
        """Delete the key. `if_version` and errors are the same as for `put`."""
        row = key_bytes(key), None, int(Kind.DELETE), condition_of(False, if_version), 0
        await self._write(row, timeout_s)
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
        row = key_bytes(key), amount_bytes(amount), int(Kind.ADD), None, ttl_ms_of(ttl_s)
        return sum_of(await self._write(row, timeout_s))

    async def renew(
        self, key: Key, ttl_s: float, *, if_version: int = ANY, timeout_s: float | None = None
    ) -> ExactWritten:
        """Make the key's value expire `ttl_s` seconds from now, without sending the value again.

        The lifetime is a lease, as with `put`, and the key gets a new version. Pass `if_version` to
        renew a lock, so that you cannot renew another program's.

        Raises ConditionFailedError if the key is missing, has expired, or has another version than
        `if_version`. Also raises the same errors as `put`.
        """
        condition = condition_of(False, if_version)
        row = key_bytes(key), None, int(Kind.RENEW), condition, renewal_ms_of(ttl_s)
        return written_of(await self._write(row, timeout_s))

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
        value keeps the old expiry unless `ttl_s` is given.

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
        turn = await shared.turn(shared.exact_locks, key_bytes(key), options.timeout_s, budget)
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
        ConditionFailedError if the attempts or the time in `budget` are used up.
        """
        budget = TimeBudget.of(timeout_s)
        value = None if changed is None else value_bytes(changed)
        kind = Kind.DELETE if value is None else Kind.PUT
        keeps_expiry = value is not None and ttl_s is None and found.left_s is not None
        ttl_ms = KEEP_TTL if keeps_expiry else 0 if value is None else ttl_ms_of(ttl_s)
        row = key_bytes(key), value, int(kind), found.version, ttl_ms
        try:
            try:
                with budget.step() as left_s:
                    ended = await self._write(row, left_s, is_repeated=True)
            except BadRequestError:
                if not keeps_expiry:
                    raise
                # Older releases accept only a TTL, and cannot keep the current expiry.
                row = (*row[:-1], ttl_ms_of(found.left_s))
                with budget.step() as left_s:
                    ended = await self._write(row, left_s, is_repeated=True)
            return ExactWritten(0) if value is None else written_of(ended)
        except ConditionFailedError:
            if tries >= UPDATE_TRIES or budget.is_exhausted:
                raise
        with budget.step():
            await asyncio.sleep(Backoff(PAUSE_S, MAX_PAUSE_S, runtime.rng()).nth_s(tries))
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
        """Write many keys, checking each condition separately. Raises BatchError if some fail."""
        valid, invalid = valid_puts(self._coding.encode_all(items))
        conditions = conditions_of(valid, invalid, if_absent, if_versions)
        values = list(valid.values())
        writes = Writes(Kind.PUT, list(valid), values, conditions, ttl_ms_of(ttl_s))
        results = await self._write_many(writes, timeout_s)
        return self._coding.outcomes(valid, results, lambda some: map(written_of, some), invalid)

    async def delete_many(
        self,
        keys: Iterable[Key],
        *,
        if_versions: Mapping[Any, int] | None = None,
        timeout_s: float | None = None,
    ) -> dict[Key, ExactWritten]:
        """Delete many keys, checking each condition separately. Raises BatchError if some fail."""
        valid, invalid = valid_items(distinct_keys(keys))
        conditions = conditions_of(valid, invalid, False, if_versions)
        writes = Writes(Kind.DELETE, list(valid), [None] * len(valid), conditions)
        results = await self._write_many(writes, timeout_s)
        return self._coding.outcomes(valid, results, deleted_of, invalid)

    async def renew_many(
        self,
        keys: Iterable[Key],
        ttl_s: float,
        *,
        if_versions: Mapping[Any, int] | None = None,
        timeout_s: float | None = None,
    ) -> dict[Key, ExactWritten]:
        """Renew many keys, checking each condition separately. Raises BatchError if some fail."""
        valid, invalid = valid_items(distinct_keys(keys))
        conditions = conditions_of(valid, invalid, False, if_versions)
        nothing = [None] * len(valid)
        writes = Writes(Kind.RENEW, list(valid), nothing, conditions, renewal_ms_of(ttl_s))
        results = await self._write_many(writes, timeout_s)
        return self._coding.outcomes(valid, results, lambda some: map(written_of, some), invalid)

    async def add_many(
        self,
        amounts: Mapping[Any, int],
        *,
        ttl_s: float | None = None,
        timeout_s: float | None = None,
    ) -> dict[Key, int]:
        """Add an amount to each key and return the sums by key. Raises BatchError if some fail."""
        texts: dict[Key, bytes] = {}
        invalid: dict[Any, DynamoError] = {}
        for key, amount in items_of(amounts, "add_many").items():
            try:
                texts[key] = amount_bytes(amount)
            except BadRequestError as error:
                invalid[key] = error
        valid, unusable = valid_items(texts)
        nothing = [None] * len(valid)
        writes = Writes(Kind.ADD, list(valid), list(valid.values()), nothing, ttl_ms_of(ttl_s))
        results = await self._write_many(writes, timeout_s)
        return outcomes_of(valid, results, lambda some: map(sum_of, some), invalid | unusable)

    # ---- prefix queries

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

    # ---- sending operations

    async def _write(
        self, row: tuple[Any, ...], timeout_s: float | None, is_repeated: bool = False
    ) -> ExactResult:
        """Write an exact key and return the outcome. With `is_repeated`, retry time-outs."""
        shared, in_flight, options = self._prepare(timeout_s)
        writes = shared.exact_writes
        # An older release rejects a whole request if it lacks one of the operations. So those of
        # later releases, and puts that keep their expiry, are batched separately.
        client: Any = in_flight if row[-1] != KEEP_TTL else None
        if row[2] in LATER_KINDS:
            client = in_flight, LATER_KINDS[row[2]]
        began = runtime.monotonic()
        with in_flight:
            tries = 0
            while True:
                tries += 1
                with writes.ids(1) as ids:
                    one = (*row, *ids)
                    try:
                        return self._checked(await writes.add(one, options, client), row)
                    except ForgottenError:
                        if tries >= FORGOTTEN_TRIES:
                            raise
                    except OperationTimeoutError as error:
                        if not is_repeated or not error.maybe_applied:
                            raise
                        return self._checked(
                            await self._repeat(one, options, client, error, began), row
                        )

    def _checked(self, ended: ExactResult, row: tuple[Any, ...]) -> ExactResult:
        try:
            return check_result(ended, row)
        except ConditionFailedError as error:
            self._coding.decode_error(error)
            raise

    async def _repeat(
        self,
        row: tuple[Any, ...],
        options: BatchOptions,
        client: Any,
        first_error: OperationTimeoutError,
        began: float,
    ) -> ExactResult:
        """Resend a timed-out write with the same operation id, and return its outcome.

        `began` is the time of the first attempt. If the retries fail too, raises `first_error`.
        """
        shared, _, _ = self._prepare(None)
        limit_s = shared.traffic.overall_s(options.timeout_s)
        budget = TimeBudget.of(None if limit_s is None else began + limit_s - runtime.monotonic())
        for _ in range(UNKNOWN_TRIES):
            if budget.is_exhausted:
                break
            with budget.step(options.timeout_s) as left_s:
                again = options.again()._replace(timeout_s=left_s or options.timeout_s)
                try:
                    ended: ExactResult = await shared.exact_writes.add(row, again, client)
                    return ended
                except (BadRequestError, OperationTimeoutError, OverloadedError, UnavailableError):
                    # A failed retry says nothing about the first try (rule known-outcomes).
                    await asyncio.sleep(UNKNOWN_PAUSE_S)
        raise first_error

    async def _write_many(self, writes: Writes, timeout_s: float | None) -> list[Any]:
        shared, in_flight, options = self._prepare(timeout_s)
        kind, keys, values, conditions, ttl_ms = writes
        encoded_keys = keys_bytes(keys)
        results: list[Any] = [None] * len(encoded_keys)
        rows: Sequence[int] = range(len(encoded_keys))
        with in_flight:
            for _ in range(FORGOTTEN_TRIES):
                with shared.exact_writes.ids(len(rows)) as ids:
                    columns = (
                        [encoded_keys[row] for row in rows],
                        [values[row] for row in rows],
                        [int(kind)] * len(rows),
                        [conditions[row] for row in rows],
                        [ttl_ms] * len(rows),
                        ids,
                    )
                    outcomes = await shared.exact_writes.many(columns, options)
                for row, outcome in zip(rows, outcomes, strict=True):
                    results[row] = outcome
                rows = [row for row in rows if isinstance(results[row], ForgottenError)]
                if not rows:
                    break
        return [
            error_of_result(outcome, condition, key) or outcome
            if isinstance(outcome, ExactResult)
            else outcome
            for outcome, condition, key in zip(results, conditions, keys, strict=True)
        ]


# ---- converting arguments and results


def condition_of(if_absent: Any, if_version: Any) -> int | None:
    """Convert `if_absent` and `if_version` to the version that the key must have for a write.

    Returns 0 if the key must not exist, and None if the write is unconditional.
    """
    is_absent = bool_of("if_absent", if_absent)
    if if_version is ANY:
        return 0 if is_absent else None
    version = version_of("if_version", if_version)
    if is_absent and version:
        raise BadRequestError("if_absent and if_version are mutually exclusive; pass only one")
    return version


def version_of(name: str, given: Any) -> int:
    version = int_of(f"{name} must be an integer", given)
    if not 0 <= version < INT64_LIMIT:
        raise BadRequestError(f"{name} must be between 0 and 2^63 - 1, not {shown(version)}")
    return version


def wait_limit_of(timeout_s: float | None) -> float:
    limit_s = math.inf if timeout_s is None else seconds_of("timeout_s", timeout_s)
    if not limit_s > 0:
        raise BadRequestError(f"timeout_s must be above 0, or None for no limit, not {limit_s:g}")
    return limit_s


def conditions_of(
    good: Iterable[Key],
    wrong: Mapping[Any, Any],
    if_absent: Any,
    if_versions: Mapping[Key, int] | None,
) -> list[int | None]:
    keys = list(good)
    known = check_per_key("if_versions", if_versions, [*keys, *wrong])
    return [condition_of(if_absent, known.get(key, ANY)) for key in keys]


def renewal_ms_of(ttl_s: float) -> int:
    # For a put, None means "never expires". A lease must not become permanent by such a mistake.
    return ttl_ms_of(seconds_of("ttl_s", ttl_s))


def amount_bytes(amount: Any) -> bytes:
    number = int_of("the amount must be an integer", amount)
    if not -INT64_LIMIT < number < INT64_LIMIT:
        raise BadRequestError(
            f"the amount to add must be above -2^63 and below 2^63, not {shown(number)}"
        )
    return b"%d" % number


def error_of_result(ended: ExactResult, condition: int | None, key: Key) -> DynamoError | None:
    if ended.end == End.REFUSED:
        return ConditionFailedError(ended.version, ended.value, condition, key)
    if ended.end == End.NO_NUMBER:
        return NotANumberError(ended.version, ended.value, key)
    return None


def check_result(ended: ExactResult, row: tuple[Any, ...]) -> ExactResult:
    error = error_of_result(ended, row[3], row[0])
    if error is not None:
        raise error
    return ended


def written_of(ended: ExactResult) -> ExactWritten:
    return ExactWritten(ended.version)


def deleted_of(results: Sequence[ExactResult]) -> list[ExactWritten]:
    return [ExactWritten(0)] * len(results)


def sum_of(ended: ExactResult) -> int:
    return int(ended.value or b"0")
