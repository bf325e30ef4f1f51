"""Combine concurrent single-key operations into multi-key requests."""

import asyncio
import math
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, Protocol

from dynamo_ray.client.arguments import KEYS_PER_REQUEST, Columns, bool_of, quorum_of, timeout_of
from dynamo_ray.client.transport.expiry_timer import ExpiryTimer
from dynamo_ray.client.transport.shared_timer import SharedTimer
from dynamo_ray.core.client.attempts import Reason
from dynamo_ray.core.client.batching import BatchPolicy, BatchQueue, SentBatch
from dynamo_ray.core.client.call import Answer
from dynamo_ray.core.client.timeouts import DefaultTimeout
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.messages.options import NO_OPTIONS, RequestOptions
from dynamo_ray.wire.flush_scheduler import scheduler_for

MAX_IN_FLIGHT = 4
SIMILAR_TIMEOUTS = 0.8  # a queue's shortest time-out is at least this share of its longest

Rows = Sequence[tuple[Any, ...]]
OnAnswer = Callable[[Answer], None]
# Returns whether a caller still waits for the row at this index. Abandoned rows are not sent.
IsAwaited = Callable[[int], bool]


class BatchOptions(NamedTuple):
    timeout_s: float
    request: RequestOptions = NO_OPTIONS
    is_update: bool = False  # the write is resent after a time-out

    @property
    def risked_at(self) -> float:
        return math.inf

    def again(self) -> BatchOptions:
        return self._replace(request=self.request._replace(again=True))

    def overridden(
        self, name: str, quorum: int | None, strict: bool | None, timeout_s: float | None
    ) -> BatchOptions:
        """Return these options with overrides applied. `name` ("r" or "w") appears in errors."""
        if quorum is None and strict is None and timeout_s is None:
            return self
        request = self.request
        if quorum is not None or strict is not None:
            quorum = request.quorum if quorum is None else quorum_of(name, quorum)
            strict = request.strict if strict is None else bool_of("strict", strict)
            request = RequestOptions(quorum, strict)
        timeout_s = self.timeout_s if timeout_s is None else timeout_of(timeout_s)
        return tuple.__new__(BatchOptions, (timeout_s, request, self.is_update))  # a call less


class RepeatOptions(BatchOptions):
    """The options of a write that repeats one which was sent at the loop's time `risked_at`."""

    risked_at = math.inf  # no field, because the C code expects three


class BatchSender(Protocol):
    """What a batch needs in order to send. `OperationKind` in operations.py implements it."""

    timer: SharedTimer

    @property
    def is_used(self) -> bool:
        """True if the client has other operations in flight, so more may soon join this batch."""

    def room_for(
        self, columns: Columns, timeout_s: float, on_room: Callable[[], None]
    ) -> tuple[int, int]:
        """Return (count, estimated bytes) of the queued operations that can be sent now.

        `columns` holds the queued operations. If flow control allows none to be sent, the count is
        0, and `on_room` is called later, when there is capacity.
        """

    def send(
        self,
        columns: Columns,
        options: BatchOptions,
        since: float,
        on_answer: OnAnswer,
        awaits: IsAwaited,
        weight: int,
    ) -> None:
        """Send a batch of operations (`columns`) as one request; pass the reply to `on_answer`.

        The operations were submitted at time `since`, and take about `weight` bytes. `awaits(i)`
        returns whether the caller of operation i is still waiting.
        """

    def begin_burst(self) -> None:
        """Batch the operations that are submitted from now until `end_burst`."""

    def end_burst(self) -> None: ...

    def hold(self, rows: Rows) -> None: ...

    def release(self, rows: Rows) -> None: ...

    def unsent(self, since: float) -> Refused:
        """Return the error for operations that were queued at `since` and timed out unsent."""

    def ends_at(self, since: float, timeout_s: float) -> float:
        """Return the time at which an operation submitted at `since` times out in the queue."""


# A waiting operation: its row, its future, and when it was submitted.
_Waiting = tuple[tuple[Any, ...], "asyncio.Future[Any]", float]


class Batch:
    def __init__(
        self,
        sender: BatchSender,
        settle: Callable[[Sequence[asyncio.Future[Any]], Answer], None],
        options: BatchOptions,
    ) -> None:
        self._sender = sender
        self._settle = settle
        self._options = options
        self._least_s = self._most_s = options.timeout_s  # of all that it has admitted
        self._loop = asyncio.get_running_loop()
        self._turn = scheduler_for(self._loop)
        self._queue: BatchQueue[_Waiting] = BatchQueue(BatchPolicy(MAX_IN_FLIGHT))
        self._waiting = self._queue.rows
        self._scheduled = False
        self._waking = 0  # answered batches whose callers have not run yet
        self._is_blocked = False  # the window is full; `_on_room` will be called
        self._held = 0  # operations at the head of the queue whose memory is already counted
        self._timer: ExpiryTimer | None = None

    def admits(self, timeout_s: float) -> bool:
        """Return whether operations with this time-out belong here, from now on."""
        # A caller with a deadline of its own has another time-out in each call.
        if not self._least_s <= timeout_s <= self._most_s:
            if not SIMILAR_TIMEOUTS * self._most_s <= timeout_s <= self._least_s / SIMILAR_TIMEOUTS:
                return False
            self._least_s, self._most_s = (
                min(self._least_s, timeout_s),
                max(self._most_s, timeout_s),
            )
        return True

    def add(self, row: tuple[Any, ...], options: BatchOptions) -> asyncio.Future[Any]:
        loop = self._loop
        if options is not self._options and (not self._waiting or options < self._options):
            self._options = options  # the shortest time-out counts
        future: asyncio.Future[Any] = loop.create_future()
        self._waiting.append((row, future, loop.time()))
        if not (self._waking or self._scheduled):
            if self._queue.in_flight or self._turn.receiving or self._sender.is_used:
                self._schedule()
            else:
                # Nothing is in flight to batch with, so send now, not on the next loop iteration.
                self._turn.now(self._send_waiting)
        return future

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._turn.before_flush(self._send_waiting, self._loop)

    def _on_room(self) -> None:
        self._is_blocked = False
        self._send_waiting()

    def _send_waiting(self) -> None:
        self._scheduled, now = False, self._loop.time()
        while self._waiting and self._queue.opens_at <= now and not self._is_blocked:
            batch = self._first_batch()
            if not batch:
                continue  # all callers were cancelled
            rows, futures, times = zip(*batch, strict=True)
            columns = tuple(zip(*rows, strict=True))
            count, weight = self._sender.room_for(columns, self._options.timeout_s, self._on_room)
            if not count:
                self._is_blocked = True
                break
            awaited = [one for one in self._take(count) if not one[1].done()]
            if not awaited:
                continue
            if len(awaited) < len(batch):
                rows, futures, times = zip(*awaited, strict=True)
                columns, weight = tuple(zip(*rows, strict=True)), 0
            on_answer = partial(self._on_answer, self._queue.on_sent(awaited, now), futures)
            awaits = partial(_is_awaited, futures)
            self._sender.send(columns, self._options, times[0], on_answer, awaits, weight)
        if self._waiting:
            self._hold()
            if self._timer is None:
                self._set_timer()

    def _take(self, count: int) -> list[_Waiting]:
        taken = self._queue.take(count)
        if held := min(count, self._held):
            self._held -= held
            self._sender.release([row for row, *_ in taken[:held]])
        return taken

    def _hold(self) -> None:
        new = len(self._waiting) - self._held
        if new:
            self._held += new
            self._sender.hold([row for row, *_ in islice(reversed(self._waiting), new)])

    def _first_batch(self) -> Sequence[_Waiting]:
        waiting, timeout_s = self._waiting, self._options.timeout_s
        while waiting and waiting[0][1].done():
            self._take(1)
        batch = list(islice(waiting, KEYS_PER_REQUEST))
        if not batch or batch[-1][2] - batch[0][2] <= timeout_s / 4:
            return batch
        if type(timeout_s) is DefaultTimeout:  # it starts only now
            return batch
        last = batch[0][2] + timeout_s / 4
        return [one for one in batch if one[2] <= last]

    def _set_timer(self) -> None:
        self._timer = ExpiryTimer(self._sender.timer, self._first_ends_at, self._expire)

    def _first_ends_at(self) -> float:
        if not self._waiting:
            return -math.inf  # lets the timer end
        return self._sender.ends_at(self._waiting[0][2], self._options.timeout_s)

    def _expire(self) -> None:
        waiting, now, late = self._waiting, self._sender.timer.now(), 0
        self._timer = None
        for _, _, since in waiting:
            if self._sender.ends_at(since, self._options.timeout_s) > now:
                break
            late += 1
        if late:
            answer = Answer(self._sender.unsent(waiting[0][2]))
            self._settle([future for _, future, _ in self._take(late)], answer)
        if waiting:
            self._set_timer()

    def _on_answer(
        self, batch: SentBatch[_Waiting], futures: Sequence[asyncio.Future[Any]], answer: Answer
    ) -> None:
        self._settle(futures, answer)
        # Only overload is a reason to hold back further batches while some keys are sent anew.
        if answer.reason is Reason.OVERLOAD or batch not in self._queue.in_flight:
            return
        self._queue.on_reply(batch, self._loop.time())
        if self._waiting:
            self._schedule()
        if len(batch.rows) > 1:
            # The callers run next, and are likely to submit more operations. Sending the first of
            # those at once would take two requests where one is enough.
            self._waking += 1
            self._sender.begin_burst()
            self._loop.call_soon(self._on_woken)

    def _on_woken(self) -> None:
        self._waking -= 1
        try:
            if self._waiting and not self._waking:
                self._turn.now(self._send_waiting)
        finally:
            self._sender.end_burst()


def _is_awaited(futures: Sequence[asyncio.Future[Any]], row: int) -> bool:
    return not futures[row].done()
