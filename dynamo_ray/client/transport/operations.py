"""Build requests for client operations, and convert the replies into results.

A put's result is its new context, or a `DegradedWritten`. A single get's result is a tuple, from
which the client builds a `Found`. A failed operation's result is a DynamoError.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from dynamo_ray.client.arguments import (
    BYTES_PER_REQUEST,
    KEYS_PER_REQUEST,
    Columns,
    Row,
    longest_of,
    rows_from,
    rows_that_fit,
    size_of,
    types_of,
)
from dynamo_ray.client.results import DegradedWritten, Found
from dynamo_ray.client.transport.batching import Batch, BatchOptions, IsAwaited, OnAnswer, Rows
from dynamo_ray.client.transport.channels import Channel
from dynamo_ray.client.transport.expiry_timer import ExpiryTimer
from dynamo_ray.client.transport.failover import Request
from dynamo_ray.client.transport.flow_control import FlowControl
from dynamo_ray.client.transport.reading_first import (
    Read,
    after_read,
    after_reads,
    for_reads,
    left_of,
    no_time_left,
    read_of,
    result_after,
)
from dynamo_ray.client.transport.reply_errors import error_of_key, error_of_request
from dynamo_ray.core.client.call import Answer, Call
from dynamo_ray.core.client.replies import columns_of, with_columns
from dynamo_ray.core.client.timeouts import DefaultTimeout
from dynamo_ray.core.client.window import KEY_WEIGHT
from dynamo_ray.core.membership.detector import beat_s
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    ClientPut,
    Failure,
    GetDone,
    PutDone,
    Refused,
)
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import (
    AnswerTooLongError,
    DynamoError,
    KeyTooLargeError,
    OperationTimeoutError,
    OverloadedError,
    UnavailableError,
    ValueTooLargeError,
)
from dynamo_ray.process import runtime
from dynamo_ray.resolvers import Resolver
from dynamo_ray.wire.flush_scheduler import scheduler_for

MAX_BATCHES = 1000  # maximum number of queues: one per client, set of options and coordinator
# Maximum requests in flight per multi-key call. Together they stay well below a connection's
# send-buffer limit.
PARTS_IN_FLIGHT = 6
# Memory overhead of a queued operation, in bytes: its task, coroutines and future.
OPERATION_BYTES = 1500
# This many concurrent multi-key calls are exempt from the memory limit for queued operations.
EXEMPT_CALLS = 100
SAMPLE_KEYS = 8  # so many answers show the size of the values; so few keys are read in one request
TOO_LARGE = AnswerTooLongError, OperationTimeoutError  # the errors that a request's size can cause

# Returns a list with one result per operation in a reply.
ResultsOf = Callable[[Any], list[Any]]
Driver = Callable[[FlowControl, Call[Channel], int, OnAnswer], Request]


class OperationKind(ABC):
    """Sends one kind of operation: batches single keys, and splits multi-key calls."""

    is_write: bool
    key_weight = KEY_WEIGHT

    def __init__(self, traffic: FlowControl, driver: Driver = Request) -> None:
        self._traffic, self._driver = traffic, driver
        self._batches: dict[tuple[object, ...], list[Batch]] = {}
        self._last: tuple[Hashable, BatchOptions, Batch] | None = None  # saves hashing the options
        self.timer, self.ends_at, self.unsent = traffic.timer, traffic.ends_at, traffic.unsent

    @abstractmethod
    def message(self, columns: Columns, options: BatchOptions) -> Any: ...

    @abstractmethod
    def results(self, reply: Any) -> list[Any]:
        """Return a list with one result per operation in `reply`."""

    def weight(self, columns: Columns) -> int:
        """Estimate the network bytes of the batch of operations `columns`, for flow control."""
        return size_of(columns) + self.key_weight * len(columns[0])

    # ---- single-key operations

    def add(
        self, row: Row, options: BatchOptions, client: Hashable = None, has_begun: bool = False
    ) -> asyncio.Future[Any]:
        """Queue one operation for batching, and return a future for its result.

        Each client has its own queue, so a busy client does not delay the others. Raises
        KeyTooLargeError or ValueTooLargeError, and OverloadedError if the queues are full, unless
        the operation is the second step of one that `has_begun`.
        """
        self.check(row)
        if self._traffic.is_full and not has_begun:
            raise self._traffic.full()
        channels = self._traffic.channels
        if channels.is_spread:
            channels.on_operations(1)
            return self._batch(options, (client, channels.for_key(row[0]))).add(row, options)
        last = self._last
        if last is None or last[0] is not client or last[1] is not options:
            last = self._last = client, options, self._batch(options, client)
        return last[2].add(row, options)

    def _batch(self, options: BatchOptions, client: object) -> Batch:
        """Return the batch queue for this `client` and these `options`, creating it if needed."""
        timeout_s, request, is_update = options
        key = client, type(timeout_s), request, is_update, options.risked_at
        for batch in self._batches.get(key, ()):
            if batch.admits(timeout_s):
                return batch
        if len(self._batches) >= MAX_BATCHES:
            self._batches.clear()
        self._batches.setdefault(key, []).append(batch := Batch(self, self._settle, options))
        return batch

    def check(self, row: Row) -> None:
        """Raise KeyTooLargeError or ValueTooLargeError if an operation violates a size limit."""
        limits = self._traffic.session.settings.limits
        value = row[1] if self.is_write else None
        if not 0 < len(row[0]) <= limits.key_bytes:
            raise KeyTooLargeError(limits.key_bytes, len(row[0]))
        if value is not None and len(value) > limits.value_bytes:
            raise ValueTooLargeError(limits.value_bytes, len(value))

    def _refused(self, columns: Columns) -> dict[int, DynamoError]:
        limits, keys = self._settings.limits, columns[0]
        longest_value = longest_of(columns[1]) if self.is_write else 0
        is_short = longest_of(keys) <= limits.key_bytes and longest_value <= limits.value_bytes
        if is_short and all(keys):
            return {}
        refused: dict[int, DynamoError] = {}
        for at, row in enumerate(zip(*columns, strict=True)):
            try:
                self.check(row)
            except (KeyTooLargeError, ValueTooLargeError) as error:
                refused[at] = error
        return refused

    # ---- the BatchSender protocol

    @property
    def is_used(self) -> bool:
        traffic = self._traffic
        if traffic.channels.routes_by_key and traffic.is_busy:
            return True
        sender = traffic.single_sender
        return sender is not None and sender.waiting > 0

    def begin_burst(self) -> None:
        self._traffic.begin_burst()

    def end_burst(self) -> None:
        self._traffic.end_burst()

    def room_for(
        self, columns: Columns, timeout_s: float, on_room: Callable[[], None]
    ) -> tuple[int, int]:
        count = self._fit_count(columns, 0, timeout_s) if len(columns[0]) > 1 else 1
        weight = self.weight(rows_from(columns, 0, count))
        return count if self._traffic.has_room(weight, on_room) else 0, weight

    def send(
        self,
        columns: Columns,
        options: BatchOptions,
        since: float,
        on_answer: OnAnswer,
        awaits: IsAwaited,
        weight: int = 0,
    ) -> None:
        self._request(columns, options, since, on_answer, awaits, weight).send()

    def request_for(
        self, row: Row, options: BatchOptions, future: asyncio.Future[Any], since: float
    ) -> Request:
        """Return the request for one operation that joins no batch."""
        settle = partial(self._settle, (future,))
        return self._request(tuple(zip(row)), options, since, settle, lambda _: not future.done())

    def _request(
        self,
        columns: Columns,
        options: BatchOptions,
        since: float,
        on_answer: OnAnswer,
        awaits: IsAwaited,
        weight: int = 0,
    ) -> Request:
        traffic, message = self._traffic, self.message(columns, options)
        terms = options.timeout_s, since, awaits, options.is_update
        call = Call(traffic.channels.coordinators, traffic.timeouts, message, *terms)
        call.repeats_at = options.risked_at
        return self._driver(traffic, call, weight or self.weight(columns), on_answer)

    def hold(self, rows: Rows) -> None:
        self._traffic.hold(self._size(rows))

    def release(self, rows: Rows) -> None:
        self._traffic.hold(-self._size(rows))

    def _size(self, rows: Rows) -> int:
        size = sum([len(row[0]) for row in rows]) + OPERATION_BYTES * len(rows)
        return size + sum([len(row[1] or b"") for row in rows]) if self.is_write else size

    def _settle(self, futures: Sequence[asyncio.Future[Any]], answer: Answer) -> None:
        results: Iterable[Any] = zip(self.settled(answer.reply, len(futures)), futures, strict=True)
        if answer.open_rows:
            results = [one for row, one in enumerate(results) if row not in answer.open_rows]
        is_good = not getattr(answer.reply, "failures", True)
        for result, future in results:
            if future.done():
                continue
            if is_good or not isinstance(result, DynamoError):
                future.set_result(result)
            else:
                future.set_exception(result)

    # ---- multi-key calls

    async def many(
        self,
        columns: Columns,
        options: BatchOptions,
        since: float | None = None,
        results_of: ResultsOf | None = None,
    ) -> list[Any]:
        """Send the operations of a multi-key call, and return a result or an error for each.

        `columns` has one list per field. The call began at `since`. `results_of` parses a reply.
        """
        since = self._traffic.loop.time() if since is None else since
        if refused := self._refused(columns):
            rest = [at for at in range(len(columns[0])) if at not in refused]
            valid_columns = tuple([[column[at] for at in rest] for column in columns])
            sent = await self.many(valid_columns, options, since, results_of)
            by_row = refused | dict(zip(rest, sent, strict=True))
            return [by_row[at] for at in range(len(columns[0]))]
        traffic, held = self._traffic, 0
        if traffic.calls >= EXEMPT_CALLS:
            if traffic.is_full:
                return [traffic.full()] * len(columns[0])
            held = self.weight(columns)
        traffic.calls += 1
        traffic.hold(held)
        parts: list[_Part] = []
        open_: list[asyncio.Future[list[Any]]] = []
        try:
            at, turn = 0, scheduler_for(traffic.loop)
            while at < len(columns[0]):
                if len(open_ := [one for one in open_ if not one.done()]) >= PARTS_IN_FLIGHT:
                    await asyncio.wait(open_, return_when=asyncio.FIRST_COMPLETED)
                count = self._fit_count(columns, at, options.timeout_s)
                since = traffic.timeouts.since(since, options.timeout_s)
                part = _Part(self, rows_from(columns, at, count), options, since, results_of)
                parts.append(part)
                open_.append(part.results)
                if part.is_late or traffic.has_room(part.weight, part.send):
                    turn.now(part.send)  # the cluster processes it while we build the next one
                else:
                    await part.wait()  # limits each call to one queued request
                at += count
            results: list[Any] = []
            for part in parts:
                results += await part.results
            return results
        finally:
            for part in parts:
                part.results.cancel()  # if the caller has gone, send nothing more
            traffic.calls -= 1
            traffic.hold(-held)

    def settled(self, reply: Any, count: int, results_of: ResultsOf | None = None) -> list[Any]:
        if isinstance(reply, Refused):
            explained = self._traffic.session.explained
            return [explained(self.error_of_request(reply)) for _ in range(count)]
        results = (results_of or self.results)(reply)
        for failure in reply.failures:
            results[failure.index] = self._traffic.session.explained(self.error_of(failure))
        return results

    def error_of(self, failure: Failure) -> DynamoError:
        return error_of_key(
            failure, self.is_write, self._settings.limits, self._traffic.retry_after_s
        )

    def error_of_request(self, refused: Refused) -> DynamoError:
        quorum = self._settings.w if self.is_write else self._settings.r
        return error_of_request(refused, self.is_write, quorum, self._traffic.retry_after_s)

    @property
    def request_bytes(self) -> int:
        return min(BYTES_PER_REQUEST, self._settings.limits.batch_bytes)

    @property
    def _settings(self) -> Settings:
        return self._traffic.session.settings

    def _fit_count(self, columns: Columns, start: int, timeout_s: float) -> int:
        share = self._traffic.share
        share_keys, left = share // self.key_weight, len(columns[0]) - start
        if left <= share_keys + share_keys // 4:  # a small rest is not worth a request of its own
            share_keys = left
        most = min(KEYS_PER_REQUEST, self.max_keys, self._settings.limits.batch_keys)
        keys = max(1, min(most, share_keys))
        return rows_that_fit(columns, start, keys, min(self.request_bytes, share))

    @property
    def max_keys(self) -> int:
        """The maximum number of keys per request, to keep the reply below the frame size limit."""
        return KEYS_PER_REQUEST


@dataclass(eq=False)
class _Part:
    """One of the requests into which a multi-key call, such as `put_many`, is split."""

    kind: OperationKind
    columns: Columns
    options: BatchOptions
    since: float
    results_of: ResultsOf | None

    def __post_init__(self) -> None:
        self.weight = self.kind.weight(self.columns)
        self.results: asyncio.Future[list[Any]] = asyncio.get_running_loop().create_future()
        self._is_sent = asyncio.Event()

    async def wait(self) -> None:
        timer = ExpiryTimer(self.kind.timer, self._ends_at, self.send)
        try:
            await self._is_sent.wait()
        finally:
            timer.cancel()

    @property
    def is_late(self) -> bool:
        return self.kind.timer.now() >= self._ends_at()

    def _ends_at(self) -> float:
        return self.kind.ends_at(self.since, self.options.timeout_s)

    def send(self) -> None:
        # Room and the deadline can come together, and a sent part must not be reported as unsent.
        if self._is_sent.is_set() or self.results.done():
            return
        self._is_sent.set()
        if self.is_late:
            self._on_answer(Answer(self.kind.unsent(self.since)))
        else:
            awaits: IsAwaited = lambda row: not self.results.done()  # noqa: E731
            # Skip the deduplication in GetOperations.send: these keys are already distinct.
            kind, weight = self.kind, self.weight
            OperationKind.send(
                kind, self.columns, self.options, self.since, self._on_answer, awaits, weight
            )

    def _on_answer(self, answer: Answer) -> None:
        if not answer.open_rows and not self.results.done():
            count = len(self.columns[0])
            self.results.set_result(self.kind.settled(answer.reply, count, self.results_of))


class ClockOperations(OperationKind):
    """Reads the contexts of puts whose callers have given none (reading_first.py).

    A queued read is a tuple (key, None, the put's value), because that value waits as long.
    """

    is_write = False
    bursts = 0  # answered batches whose callers are about to write

    @property
    def is_used(self) -> bool:
        return self._traffic.bursts > 0 or super().is_used  # the callers of a batch stay together

    def begin_burst(self) -> None:
        self.bursts += 1
        super().begin_burst()

    def end_burst(self) -> None:
        self.bursts -= 1
        super().end_burst()

    def message(self, columns: Columns, options: BatchOptions) -> ClientClocks:
        return ClientClocks(columns[0], options.request)

    def results(self, reply: GetDone) -> list[Any]:
        return list(zip(reply.states, reply.macs, reply.flags, strict=True))

    def _size(self, rows: Rows) -> int:
        return super()._size(rows) + sum([len(row[2] or b"") for row in rows])

    async def many(
        self,
        columns: Columns,
        options: BatchOptions,
        since: float | None = None,
        results_of: ResultsOf | None = None,
    ) -> list[Any]:
        """Read many clocks. Those whose reply is too long are read again, in halves."""
        (keys,), results = columns, await super().many(columns, options, since, results_of)
        if len(keys) > 1 and AnswerTooLongError in types_of(results):
            rows = [row for row, one in enumerate(results) if type(one) is AnswerTooLongError]
            for half in rows[::2], rows[1::2]:
                again = await self.many(([keys[row] for row in half],), options, since, results_of)
                for row, result in zip(half, again, strict=True):
                    results[row] = result
        return results

    def error_of_request(self, refused: Refused) -> DynamoError:
        return error_of_request(refused, False, self._settings.w, self._traffic.retry_after_s)


class PutOperations(OperationKind):
    """Sends puts and deletes, each given as a tuple (key, value, context, put id, TTL in ms).

    `single_requests` has the fast path's sender, if there is one.
    """

    is_write = True
    single_requests: Any = None

    def __init__(
        self, clocks: ClockOperations, traffic: FlowControl, driver: Driver = Request
    ) -> None:
        super().__init__(traffic, driver)
        self.clocks = clocks

    @property
    def is_used(self) -> bool:
        return self.clocks.bursts > 0 or super().is_used

    async def one(self, row: Row, options: BatchOptions, client: Hashable = None) -> Any:
        """Send a put without a context."""
        self.check(row)
        began, first = self.timer.now(), read_of(row)
        try:
            read = await (
                self._submit(first, options) or self.clocks.add((*first, row[1]), options, client)
            )
        except AnswerTooLongError:  # for the batch that it has joined
            (read,) = await self.clocks.many((row[:1],), options, began)
            if isinstance(read, DynamoError):
                raise read from None
        row = after_read(row, read)
        rest = left_of(options, self.timer.now() - began, self._settings)
        try:
            result = await (self._submit(row, rest) or self.add(row, rest, client, True))
        except UnavailableError as error:
            result = await self.one_more(row, read, error, options, began)
        return result_after(read, result)

    async def one_more(
        self, row: Row, read: Read, error: DynamoError, options: BatchOptions, since: float
    ) -> Any:
        """Return the result of a put that has met `error` after its read, or raise its error."""
        results: list[Any] = [error]
        await self._resend_unavailable(tuple([one] for one in row), [read], results, options, since)
        if isinstance(results[0], DynamoError):
            raise results[0]
        return results[0]

    async def _resend_unavailable(
        self,
        puts: Columns,
        reads: list[Read],
        results: list[Any],
        options: BatchOptions,
        since: float,
        results_of: ResultsOf | None = None,
    ) -> None:
        """Send once more the puts that found too few nodes, although their reads reached enough.

        After a pause, nodes answer the read first, and stay suspected until their next heartbeat.
        """
        traffic, timeout_s = self._traffic, options.timeout_s
        failed = [at for at, one in enumerate(results) if type(one) is UnavailableError]
        if not (rows := [at for at in failed if not reads[at][2]]):
            return
        pause_s = 2 * beat_s(self._settings.times, len(traffic.session.view.nodes()))
        ends_at = self.ends_at(traffic.timeouts.since(since, timeout_s), timeout_s)
        if traffic.loop.time() + pause_s < ends_at:
            await runtime.sleep(pause_s)
            picked = tuple([column[at] for at in rows] for column in puts)
            again = await super().many(picked, options, since, results_of)
            for at, result in zip(rows, again, strict=True):
                results[at] = result

    def _submit(self, row: Row, options: BatchOptions) -> asyncio.Future[Any] | None:
        sender = self.single_requests and self.single_requests.sender
        return sender.submit(row, options) if sender else None

    async def many(
        self,
        columns: Columns,
        options: BatchOptions,
        since: float | None = None,
        results_of: ResultsOf | None = None,
    ) -> list[Any]:
        keys, contexts = columns[0], columns[2]
        if None not in contexts or self._refused(columns):  # then this is called for the valid rows
            return await super().many(columns, options, since, results_of)
        traffic = self._traffic
        since = traffic.loop.time() if since is None else since
        held = size_of(columns[1:2]) if traffic.calls >= EXEMPT_CALLS else 0
        traffic.hold(held)
        try:
            results = await self._read(keys, contexts, for_reads(options, len(keys)), since)
        finally:
            traffic.hold(-held)
        timeout_s = options.timeout_s
        if traffic.loop.time() >= self.ends_at(traffic.timeouts.since(since, timeout_s), timeout_s):
            error = partial(no_time_left, options, self._settings)
            return [error() if type(one) is tuple else one for one in results]
        rows, reads = list(range(len(keys))), results
        if types_of(results) != {tuple}:  # a put whose read has failed is not sent
            rows = [row for row in rows if type(results[row]) is tuple]
            reads, *picked = ([column[row] for row in rows] for column in (results, *columns))
            columns = tuple(picked)
        columns = after_reads(columns, reads)
        written = await super().many(columns, options, since, results_of)
        if UnavailableError in types_of(written):
            await self._resend_unavailable(columns, reads, written, options, since, results_of)
        if reads is results and not any(read[2] for read in reads):
            return written
        for row, read, result in zip(rows, reads, written, strict=True):
            results[row] = result_after(read, result)
        return results

    async def _read(
        self, keys: Sequence[bytes], contexts: Sequence[Any], options: BatchOptions, since: float
    ) -> list[Any]:
        """Return a `Read` or an error for each key. A given context counts as one that was read."""
        if contexts.count(None) == len(keys):
            return await self.clocks.many((keys,), options, since)
        wanted = [key for key, context in zip(keys, contexts, strict=True) if context is None]
        found = iter(await self.clocks.many((wanted,), options, since))
        return [next(found) if context is None else (None, context, False) for context in contexts]

    def message(self, columns: Columns, options: BatchOptions) -> ClientPut:
        keys, values, contexts, put_ids, ttls_ms = columns
        return ClientPut(keys, values, contexts, put_ids, ttls_ms, options.request)

    def results(self, reply: PutDone) -> list[Any]:
        results: list[Any] = list(reply.contexts)
        for row in reply.degraded:
            results[row] = DegradedWritten(results[row])
        return results


class GetOperations(OperationKind):
    """Sends gets of ordinary or exact keys, in requests whose replies have about `request_bytes`.

    Until a sample of keys has been answered, each value counts as the largest that is allowed.
    A call with a short time-out saves that round trip, unless many keys have timed out before.

    A short timeout is one below half the default. If more than SAMPLE_KEYS keys of a call time out
    or have too long a reply, the call reads SAMPLE_KEYS of them again, and then the rest if those
    are answered. Otherwise the next call takes a sample, whatever its timeout. Requests whose
    replies are still too long are halved.
    """

    is_write = False

    _bytes_per_key = 0.0  # moving average of the reply size per key
    _unsampled, _has_timed_out = SAMPLE_KEYS, False

    def message(self, columns: Columns, options: BatchOptions) -> Any:
        return ClientGet(columns[0], options.request)

    def send(
        self,
        columns: Columns,
        options: BatchOptions,
        since: float,
        on_answer: OnAnswer,
        awaits: IsAwaited,
        weight: int = 0,
    ) -> None:
        (requested,) = columns
        if len(requested) == 1 or len(set(requested)) == len(requested):
            super().send(columns, options, since, on_answer, awaits, weight)
            return
        once = list(dict.fromkeys(requested))
        place = {key: at for at, key in enumerate(once)}
        places = [place[key] for key in requested]

        def spread(answer: Answer) -> None:
            open_rows = {row for row, at in enumerate(places) if at in answer.open_rows}
            on_answer(Answer(_spread(answer.reply, places), open_rows, answer.reason))

        super().send((once,), options, since, spread, lambda row: True)

    def measure(self, found: Sequence[bytes | None], answered: int) -> None:
        if answered:
            size = size_of((found,)) / answered
            self._bytes_per_key = max(size, (self._bytes_per_key + size) / 2)

    def settled(self, reply: Any, count: int, results_of: ResultsOf | None = None) -> list[Any]:
        self._unsampled -= count  # failures too, or small requests would report an outage slowly
        return super().settled(reply, count, results_of)

    def results(self, reply: Any) -> list[Any]:
        self.measure(reply.states, len(reply.states) - len(reply.failures))
        return list(zip(reply.states, reply.macs, reply.flags, strict=True))

    async def find(
        self, keys: Sequence[bytes], options: BatchOptions, resolver: Resolver | None
    ) -> list[Any]:
        """Read many keys, and return a Found or an error for each."""

        def found_of(reply: GetDone) -> list[Any]:
            self.measure(reply.states, len(reply.states) - len(reply.failures))
            return Found.all_of(reply.states, reply.macs, reply.flags, resolver)

        return await self.many((keys,), options, results_of=found_of)

    def weight(self, columns: Columns) -> int:
        return len(columns[0]) * (self.key_weight + int(self._bytes_per_key))

    @property
    def max_keys(self) -> int:
        # After many missing keys the average is nearly 0, and a division by it would overflow.
        return max(1, int(self.request_bytes / max(1.0, self._bytes_per_key)))

    def _fit_count(self, columns: Columns, start: int, timeout_s: float) -> int:
        # Duplicates of keys in the request are free, because each key is fetched only once.
        (requested,) = columns
        end, limits = start + super()._fit_count(columns, start, timeout_s), self._settings.limits
        if self._is_sampling(timeout_s) and len(set(requested[:KEYS_PER_REQUEST])) > SAMPLE_KEYS:
            end = min(end, start + max(1, limits.batch_bytes // limits.value_bytes))
        if end < len(requested) and requested[end] in (taken := set(requested[start:end])):
            while end < len(requested) and requested[end] in taken:
                end += 1
        return end - start

    def _is_sampling(self, timeout_s: float) -> bool:
        is_short = timeout_s < self._settings.times.timeout_s / 2
        return self._unsampled > 0 and (self._has_timed_out or not is_short)

    async def one(self, row: Row, options: BatchOptions, client: Hashable = None) -> Any:
        try:
            return await self.add(row, options, client)
        except AnswerTooLongError:  # possibly caused by other keys in the batch; retry alone
            (result,) = await self.many((row,), options)
            if isinstance(result, DynamoError):
                raise result from None
            return result

    async def many(
        self,
        columns: Columns,
        options: BatchOptions,
        since: float | None = None,
        results_of: ResultsOf | None = None,
    ) -> list[Any]:
        (keys,) = columns
        is_whole_call, is_sampling = since is None, self._is_sampling(options.timeout_s)
        since = self._traffic.loop.time() if since is None else since
        most = min(len(keys), self.max_keys, KEYS_PER_REQUEST)
        results = await super().many(columns, options, since, results_of)
        if types_of(results).isdisjoint(TOO_LARGE):
            return results

        def rows_with(*errors: type) -> list[int]:
            return [row for row, one in enumerate(results) if type(one) in errors]

        async def read_again(rows: list[int], since: float) -> bool:
            """Read these rows again, and return whether all were answered."""
            again = await self.many(([keys[row] for row in rows],), options, since, results_of)
            for row, result in zip(rows, again, strict=True):
                if type(result) is not OverloadedError or type(results[row]) is AnswerTooLongError:
                    results[row] = result
            return types_of(again).isdisjoint((OperationTimeoutError, OverloadedError))

        failed = rows_with(*TOO_LARGE, OverloadedError)
        if is_sampling and type(results[0]) is OperationTimeoutError:
            for row in rows_with(OverloadedError):  # they have waited for the sample
                results[row] = results[0]
        elif is_whole_call and len(failed) > SAMPLE_KEYS:  # the values may have grown
            if type(options.timeout_s) is DefaultTimeout:
                since = self._traffic.loop.time()
            if await read_again(failed[:SAMPLE_KEYS], since):
                await read_again(failed[SAMPLE_KEYS:], since)
                return results
            self._unsampled, self._has_timed_out = SAMPLE_KEYS, True  # for the next call
        if len(long := rows_with(AnswerTooLongError)) > 1:
            half = (min(len(long), most) + 1) // 2
            for at in range(0, len(long), half):
                await read_again(long[at : at + half], since)
        return results


def _spread(reply: Any, places: Sequence[int]) -> Any:
    # Duplicate keys were sent only once. Row i of the original read gets result `places[i]`.
    if isinstance(reply, Refused):
        return reply
    failed = {failure.index: failure for failure in reply.failures}
    failures = [failed[at]._replace(index=row) for row, at in enumerate(places) if at in failed]
    spread = {name: [column[at] for at in places] for name, column in columns_of(reply).items()}
    return with_columns(reply, failures, spread)
