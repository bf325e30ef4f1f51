"""Writes a stream of items concurrently, in bounded memory, and in order for each key."""

from __future__ import annotations

import asyncio
from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
)
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from dynamo_ray.client.retries import REPEAT_FOR_S, may_have_applied
from dynamo_ray.client.time_budget import Stopwatch
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.errors import (
    BatchError,
    ClusterFullError,
    DynamoError,
    OverloadedError,
)
from dynamo_ray.process import runtime
from dynamo_ray.process.worker_thread import in_daemon_thread as in_daemon_thread

if TYPE_CHECKING:
    from dynamo_ray.client.async_client import AsyncClient


BATCH_KEYS = 256
BATCH_BYTES = 1024 * 1024
AT_ONCE = 4
MAX_RETRY_TASKS = 32  # concurrent retry requests, in addition to the AT_ONCE regular ones
PART_ITEMS, PART_BYTES = 16 * BATCH_KEYS, 2 * BATCH_BYTES
RETRY_FOR_S = 20.0
RETRY_FIRST_S, RETRY_MAX_S = 0.1, 2.0
MAX_REFUSALS = 1000


class Item(NamedTuple):
    """A key and value for a bulk write. If `beside` is true, existing values remain as siblings."""

    key: bytes
    value: bytes
    beside: bool = False
    expiry_ms: int = 0  # ms since 1970, or 0 for no expiry


class Refusal(NamedTuple):
    where: str
    why: str


class Omitted(NamedTuple):
    """An input item that is skipped on purpose. It counts as processed, not as failed."""

    where: str


class Failure(NamedTuple):
    key: Any
    error: DynamoError


BulkInput = Item | Refusal | Failure | Omitted


@dataclass(slots=True)
class Tally:
    """The progress and outcome of a bulk write.

    - `objects`, `bytes`: the number of items written, and the total size of their values.
    - `retried`: the number of times that an item was sent again after a temporary error.
    - `refused`: the number of items that failed for any reason, including invalid input.
    - `left`: how many of the `refused` items had a temporary error, and are worth another run.
    - `refusals`: printable error messages for the first 1,000 refused items.
    - `failures`: {key: exception} for the first 1,000 keys that failed.
    - `passed`: how many items at the start of the input are finished (written, or failed
      permanently). A resumed run can skip that many.
    - `waits_for`: the error that currently blocks all writes, if any.
    - `stopped`: the error that aborted the bulk write, if any.
    - `degraded`: how many of the `objects` were taken by fewer than W owners.
    """

    objects: int = 0
    bytes: int = 0
    retried: int = 0
    refused: int = 0
    refusals: list[Refusal] = field(default_factory=list)
    failures: dict[Any, DynamoError] = field(default_factory=dict)
    passed: int = field(default=0, compare=False, repr=False)
    left: int = field(default=0, compare=False, repr=False)
    waits_for: DynamoError | None = field(default=None, compare=False, repr=False)
    stopped: DynamoError | None = None
    degraded: int = 0

    def refuse(self, refusal: Refusal) -> None:
        self.refused += 1
        if len(self.refusals) < MAX_REFUSALS:
            self.refusals.append(refusal)

    def fail(self, key: Any, error: DynamoError) -> None:
        if len(self.failures) < MAX_REFUSALS:
            self.failures[key] = error
        where = key.decode(errors="surrogateescape") if isinstance(key, bytes) else str(key)
        self.refuse(Refusal(where, str(error)))


@dataclass(frozen=True, slots=True)
class WriteOptions:
    ttl_s: float | None = None
    w: int | None = None
    strict: bool = False
    timeout_s: float | None = None


async def write_all(
    client: AsyncClient,
    items: Iterable[BulkInput] | AsyncIterable[Iterable[BulkInput]],
    manner: WriteOptions,
    on_progress: Callable[[Tally], None],
) -> Tally:
    """Write all items, and return a Tally. Failed items are counted in it, and do not raise."""
    return await _BulkWrite(client, manner, on_progress).run(items)


async def read_in_thread(items: Iterable[BulkInput]) -> AsyncIterator[list[BulkInput]]:
    """Yield the items in chunks, read in a thread so that slow input cannot block the loop."""
    source = iter(items)
    while part := await in_daemon_thread(lambda: read_chunk(source)):
        yield part


def read_chunk(source: Iterator[BulkInput]) -> list[BulkInput]:
    part: list[BulkInput] = []
    size = 0
    for item in source:
        part.append(item)
        size += len(item.value) if isinstance(item, Item) else 0
        if len(part) >= PART_ITEMS or size >= PART_BYTES:
            break
    return part


class ExpiryWriter:
    """A client wrapper whose `put_many` also takes an expiry time for each key."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client

    async def put_many(
        self,
        items: Mapping[bytes, bytes],
        *,
        contexts: Mapping[bytes, bytes],
        ttl_s: float | None,
        w: int | None,
        strict: bool,
        timeout_s: float | None,
        expiries_ms: Mapping[bytes, int] | None = None,
    ) -> dict[Any, Any]:
        from dynamo_ray.client.arguments import put_row
        from dynamo_ray.core.versions.expiry import TTL_MAX_MS, absolute_ttl

        client, expiries = self._client, expiries_ms or {}
        options = client._options(client._put_options, "w", w, strict, timeout_s)

        async def put(key: bytes) -> Any:
            row, now_ms = put_row(key, items[key], contexts.get(key), None), runtime.wall_ms()
            expiry_ms = min(expiries[key], now_ms + TTL_MAX_MS)
            return await client._write((*row[:-1], absolute_ttl(expiry_ms)), options)

        lasting = {key: value for key, value in items.items() if key not in expiries}
        beside = {key: context for key, context in contexts.items() if key in lasting}
        many = client.put_many(
            lasting, contexts=beside, ttl_s=ttl_s, w=w, strict=strict, timeout_s=timeout_s
        )
        return await results_of(many, {key: put(key) for key in expiries})


async def results_of(many: Awaitable[Any], puts: Mapping[bytes, Awaitable[Any]]) -> dict[Any, Any]:
    """Run a `put_many` and single puts, which the client batches, as if they were one call."""
    done: dict[Any, Any] = {}
    failures: dict[Any, DynamoError] = {}
    results = await asyncio.gather(many, *puts.values(), return_exceptions=True)
    for key, result in zip([None, *puts], results, strict=True):
        if isinstance(result, BatchError):
            failures |= result.failures
            done |= result.results
        elif isinstance(result, DynamoError) and key is not None:
            failures[key] = result
        elif isinstance(result, BaseException):
            raise result
        else:
            done |= result if key is None else {key: result}
    if failures:
        raise BatchError(failures, done)
    return done


class _StuckError(Exception):
    """Aborts a bulk write after RETRY_FOR_S without a success. Its argument is the last error."""


class _BulkWrite:
    """One run of `write_all`: the batch that is being filled, and the requests in flight.

    A key is in one request at a time, so that its last item wins. `_resume_at` is the position in
    the input from which a failed run must be repeated.
    """

    def __init__(
        self, client: AsyncClient, options: WriteOptions, on_progress: Callable[[Tally], None]
    ) -> None:
        self._client, self._options, self._on_progress = client, options, on_progress
        self._tally = Tally()
        self._batch: dict[bytes, Item] = {}
        self._batch_bytes = 0
        self._taken = 0
        # The input position of the first item of the current batch, and of each request in flight.
        self._before_batch = 0
        self._in_flight: dict[asyncio.Task[None], int] = {}
        self._retries: dict[asyncio.Task[None], int] = {}
        self._resume_at: int | None = None
        self._keys_in_flight: set[bytes] = set()
        # The keys in flight whose writes may have been applied: since when, and the error.
        self._unknown: dict[bytes, tuple[Stopwatch, DynamoError]] = {}
        self._written_at = 0.0

    async def run(self, items: Iterable[BulkInput] | AsyncIterable[Iterable[BulkInput]]) -> Tally:
        try:
            if isinstance(items, AsyncIterable):
                async for part in items:
                    await self._take(part)
            else:
                await self._take(items)
            await self._send_batch()
            await self._settle(0)
            self._advance(self._taken)
        except _StuckError as stuck:
            self._tally.stopped = stuck.args[0]
        finally:
            for task in (*self._in_flight, *self._retries):
                task.cancel()
        return self._tally

    async def _take(self, items: Iterable[BulkInput]) -> None:
        for item in items:
            if isinstance(item, Item):
                await self._add(item)
            elif isinstance(item, Failure):
                self._tally.fail(*item)
            elif isinstance(item, Refusal):
                self._tally.refuse(item)
            self._taken += 1

    async def _add(self, item: Item) -> None:
        if item.key in self._batch or item.key in self._keys_in_flight:
            await self._send_batch()
            await self._settle(0)
        if not self._batch:
            self._before_batch = self._taken
        self._batch[item.key] = item
        self._batch_bytes += len(item.key) + len(item.value)
        if len(self._batch) >= BATCH_KEYS or self._batch_bytes >= BATCH_BYTES:
            await self._send_batch()

    async def _send_batch(self) -> None:
        if not self._batch:
            return
        await self._settle(AT_ONCE - 1)
        batch, self._batch, self._batch_bytes = self._batch, {}, 0
        self._keys_in_flight |= batch.keys()
        request = asyncio.create_task(self._write(batch, self._before_batch, runtime.monotonic()))
        self._in_flight[request] = self._before_batch

    async def _settle(self, max_in_flight: int) -> None:
        # With a limit of 0, also wait for the retries that run in separate tasks.
        while len(self._in_flight) > max_in_flight or (max_in_flight == 0 and self._retries):
            every = {*self._in_flight, *self._retries}
            done, _ = await asyncio.wait(every, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
                self._in_flight.pop(task, None)
                self._retries.pop(task, None)
            waiting = self._before_batch if self._batch else self._taken
            self._advance(min([*self._in_flight.values(), *self._retries.values(), waiting]))
            self._on_progress(self._tally)

    def _advance(self, count: int) -> None:
        self._tally.passed = count if self._resume_at is None else min(count, self._resume_at)

    async def _write(
        self, pending: dict[bytes, Item], offset: int, started_at: float, is_retry: bool = False
    ) -> None:
        """Write a batch of items, retrying temporary failures for up to RETRY_FOR_S seconds."""
        # As long as other writes succeed, retries run in a separate task, so that later batches are
        # not delayed. If no write succeeds, all batches wait until the bulk write is aborted.
        backoff, checked_at = Backoff(RETRY_FIRST_S, RETRY_MAX_S), started_at
        while pending:
            wait_s = backoff.next_s()
            if is_retry:
                await runtime.sleep(wait_s)
            if not (pending := self._without_old(pending, offset)):
                return
            failures = await self._try(pending)
            self._count(pending, failures)
            to_retry = {key for key, error in failures.items() if _is_temporary(error)}
            is_quiet = self._written_at < checked_at
            is_stuck = bool(to_retry) and is_quiet and not is_retry
            split_off = not is_stuck and not is_retry and self._can_retry_separately(failures)
            now = runtime.monotonic()
            if is_stuck:
                self._on_nothing_written(failures, offset, max(started_at, self._written_at))
            elif now > started_at + RETRY_FOR_S and not (is_retry and is_quiet and self._in_flight):
                # Give up on these keys. If no write succeeds at all, keep retrying instead, and let
                # the other requests in flight decide when to abort.
                to_retry = set()
            elif not is_retry and not split_off:
                # Do not retry keys rejected by full nodes. That would delay later items, which may
                # only replace values and so need no free space.
                to_retry -= {key for key, error in failures.items() if _is_full(error)}
            for key in failures.keys() - to_retry:
                self._fail(key, failures[key], offset)
            self._release(pending.keys() - to_retry)
            pending = {key: pending[key] for key in pending if key in to_retry}
            self._tally.retried += len(pending)
            if pending and split_off:
                request = asyncio.create_task(
                    self._write(pending, offset, started_at, is_retry=True)
                )
                self._retries[request] = offset
                return
            if pending and not is_retry:
                await runtime.sleep(wait_s)
            checked_at = now

    def _without_old(self, pending: dict[bytes, Item], offset: int) -> dict[bytes, Item]:
        """Fail the items that may have been written too long ago, and return the others."""
        unknown = self._unknown
        old = [key for key in pending if key in unknown and unknown[key][0].age_s > REPEAT_FOR_S]
        for key in old:
            self._fail(key, unknown[key][1], offset)
            del pending[key]
        self._release({*old})
        return pending

    def _release(self, keys: set[bytes]) -> None:
        self._keys_in_flight -= keys
        for key in self._unknown.keys() & keys:
            del self._unknown[key]

    def _count(self, tried: dict[bytes, Item], failures: dict[Any, DynamoError]) -> None:
        written = [item for key, item in tried.items() if key not in failures]
        self._tally.objects += len(written)
        self._tally.bytes += sum(len(item.value) for item in written)
        if written:
            self._written_at, self._tally.waits_for = runtime.monotonic(), None

    def _can_retry_separately(self, failures: dict[Any, DynamoError]) -> bool:

        is_load = any(isinstance(error, OverloadedError) for error in failures.values())
        return not is_load and len(self._retries) < MAX_RETRY_TASKS

    def _fail(self, key: bytes, error: DynamoError, offset: int) -> None:
        # `offset` is the number of input items that precede the key's batch.
        self._tally.fail(key, error)
        if _is_temporary(error):
            self._tally.left += 1
            self._resume_at = offset if self._resume_at is None else min(self._resume_at, offset)

    def _on_nothing_written(
        self, failures: dict[bytes, DynamoError], offset: int, since: float
    ) -> None:
        key, error = max(
            failures.items(), key=lambda one: (_is_full(one[1]), _is_temporary(one[1]))
        )
        if runtime.monotonic() - since > RETRY_FOR_S:
            self._fail(key, error, offset)
            raise _StuckError(error)
        self._tally.waits_for = error
        self._on_progress(self._tally)

    async def _try(self, items: dict[bytes, Item]) -> dict[bytes, DynamoError]:
        from dynamo_ray.client.results import CONCURRENT, DegradedWritten

        options = self._options
        extra: dict[str, Any] = {}
        expiries = {key: item.expiry_ms for key, item in items.items() if item.expiry_ms}
        if expiries and not options.ttl_s:
            extra["expiries_ms"] = expiries  # such items need a client like ExpiryWriter
        sent = Stopwatch()
        failures: dict[bytes, DynamoError] = {}
        try:
            done = await self._client.put_many(
                {key: item.value for key, item in items.items()},
                contexts={key: CONCURRENT for key, item in items.items() if item.beside},
                ttl_s=options.ttl_s,
                w=options.w,
                strict=options.strict,
                timeout_s=options.timeout_s,
                **extra,
            )
        except BatchError as error:
            for key, failure in error.failures.items():
                if may_have_applied(failure):
                    self._unknown.setdefault(key, (sent, failure))
            done, failures = error.results, error.failures
        if done:
            self._tally.degraded += [*map(type, done.values())].count(DegradedWritten)
        return failures


def _is_temporary(error: DynamoError) -> bool:
    return error.retryable or _is_full(error)


def _is_full(error: DynamoError) -> bool:

    return isinstance(error, ClusterFullError)
