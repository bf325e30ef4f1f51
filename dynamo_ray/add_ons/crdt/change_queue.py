"""Queues a client's concurrent updates of each CRDT, and writes them in batches.

An update that need not wait for an earlier one runs in its caller's asyncio task. Each batch of
queued updates gets a task of its own, so that cancelling one caller does not affect the others.
crdt/logic/schedule.py forms the batches.
"""

import asyncio
import math
from collections.abc import Collection, Hashable, Sequence
from contextvars import Context, copy_context
from copy import copy
from functools import partial

from dynamo_ray.add_ons.crdt.degraded import DegradedFlag
from dynamo_ray.add_ons.crdt.key import CrdtKey
from dynamo_ray.add_ons.crdt.logic.combining import Combination
from dynamo_ray.add_ons.crdt.logic.entries import Edit
from dynamo_ray.add_ons.crdt.logic.names import BLOCK
from dynamo_ray.add_ons.crdt.logic.schedule import Schedule
from dynamo_ray.add_ons.crdt.logic.value import Entry
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.client.transport.expiry_timer import ExpiryTimer
from dynamo_ray.errors import DynamoError, OperationTimeoutError, ValueTooLargeError
from dynamo_ray.process import runtime

# A caller whose time-out ends at most this long before its batch's waits for the batch's result,
# which is more precise than "may have been applied".
SLACK_S = 0.1
BEHIND = "timed out behind this client's earlier changes of the shared value"
CANCELLED = "the program cancelled the client's task that writes this change"


class QueuedChange:
    """A pending update of a CRDT. Its future and timer are created only if it has to wait."""

    result: asyncio.Future[Collection[Entry]]
    context: Context
    batch: _Batch | None = None
    sent_until: float | None = None  # the deadline of the write that carries it, if that has begun

    def __init__(self, target: CrdtKey, edit: Edit, size: int) -> None:
        self.target, self.edit, self.size = target, edit, size
        options, self.timeout_s, self.patience_s = target.client._change_terms()
        self.batch_key: Hashable = options, target.kind, target.ttl_s, edit.removes is None
        self.deadline = runtime.monotonic() + self.patience_s

    def expire(self) -> None:
        """Fail this queued CRDT update with a time-out error.

        An update that was already sent is left to finish if its write will end within SLACK_S
        seconds anyway, or if the caller set no time-out.
        """
        if self.result.done():
            return
        if self.sent_until is None:
            self.result.set_exception(OperationTimeoutError(0, 0, False, BEHIND))
        elif self.timeout_s is not None and self.sent_until > self.deadline + SLACK_S:
            self.result.set_exception(OperationTimeoutError(0, 0, True, "the change timed out"))


class _Batch:
    def __init__(self, task: asyncio.Task[None], callers: int) -> None:
        self._task, self._callers = task, callers

    def leave(self) -> None:
        self._callers -= 1
        if not self._callers:  # send nothing more for callers that have all gone
            self._task.cancel()


class ChangeQueue:
    """Queues and batches the CRDT updates of a client and of its `with_options` clones."""

    def __init__(self) -> None:
        self._schedules: dict[bytes, Schedule[QueuedChange]] = {}
        self._progress_at = -math.inf  # the loop's time of the last success, or the end of a pause

    async def apply(self, target: CrdtKey, edit: Edit, size: int) -> Collection[Entry]:
        """Apply `edit`, which adds `size` bytes, to a CRDT. Return the entries that it removed."""
        change = QueuedChange(target, edit, size)
        if (schedule := self._schedules.get(target.key)) is None:
            # Each entry takes at least a byte, so a batch also fits in one reservation's names.
            max_bytes = min(BLOCK, target.client.session.settings.limits.value_bytes)
            schedule = self._schedules[target.key] = Schedule(max_bytes)
        if not schedule.add(change):
            return await self._wait(change)
        try:
            return await self._write([change], edit, change.timeout_s)
        finally:
            self._finish(change)

    def on_progress(self, for_s: float) -> None:
        """Restart the default time-out of queued changes, counting from `for_s` seconds ahead."""
        self._progress_at = max(self._progress_at, asyncio.get_running_loop().time() + for_s)

    async def _wait(self, change: QueuedChange) -> Collection[Entry]:
        loop = asyncio.get_running_loop()
        change.result, change.context = loop.create_future(), copy_context()
        timer: ExpiryTimer | asyncio.TimerHandle
        if change.timeout_s is None:
            ends_at = partial(self._ends_at, change, loop.time())
            timer = ExpiryTimer(change.target.client._shared.traffic.timer, ends_at, change.expire)
        else:
            timer = loop.call_later(change.patience_s, change.expire, context=Context())
        try:
            return await change.result
        finally:
            timer.cancel()
            if change.batch is not None:
                change.batch.leave()
            else:
                key = change.target.key
                self._start(key, self._schedules[key].withdraw(change))

    def _ends_at(self, change: QueuedChange, since: float) -> float:
        """Return the time at which a CRDT update that was queued at `since` times out.

        The default time-out restarts, up to a limit, whenever the cluster answers one of the
        client's other requests.
        """
        client = change.target.client
        # A traced copy of the client does not see the replies to other copies.
        traffic = client._shared.traffic
        ends_at = traffic.ends_at(max(since, self._progress_at), traffic.usual_s)
        return min(ends_at, since + change.patience_s)

    def _finish(self, first: QueuedChange) -> None:
        key = first.target.key
        self._start(key, self._schedules[key].finish(first.batch_key))

    def _start(self, key: bytes, batches: list[list[QueuedChange]]) -> None:
        if not self._schedules[key]:
            del self._schedules[key]
        for changes in batches:
            loop = changes[0].result.get_loop()
            task = loop.create_task(self._run(changes), context=changes[0].context)
            task.add_done_callback(partial(self._on_done, changes))
            batch = _Batch(task, len(changes))
            for change in changes:
                change.batch = batch

    def _on_done(self, changes: list[QueuedChange], _: asyncio.Task[None]) -> None:
        for change in changes:
            if not change.result.done():  # the task was cancelled, but this caller was not
                was_sent = change.sent_until is not None
                change.result.set_exception(OperationTimeoutError(0, 0, was_sent, CANCELLED))
        self._finish(changes[0])

    async def _run(self, changes: list[QueuedChange]) -> None:
        """Write queued changes as one batch, skipping abandoned ones, and resolve their futures."""
        now = runtime.monotonic()
        for change in changes:
            if now >= change.deadline:
                change.expire()
        if not (changes := [one for one in changes if not one.result.done()]):
            return
        deadline = max(one.deadline for one in changes)
        left_s = None if changes[0].timeout_s is None else deadline - now
        for change in changes:
            change.sent_until = deadline
        try:
            combination = Combination([one.edit for one in changes])
            removed = await self._write(changes, combination.edit, left_s)
            shares = combination.removed_by_each(removed)
        except Exception as error:
            if len(changes) == 1 or not isinstance(error, ValueTooLargeError):
                _fail(changes, error)
                return
        else:
            for change, share in zip(changes, shares, strict=True):
                if not change.result.done():
                    change.result.set_result(share)
            return
        # Nothing was applied, and only some of the changes may be too large for the value.
        for change in changes:
            change.sent_until = None
        await self._run(changes[: len(changes) // 2])
        await self._run(changes[len(changes) // 2 :])

    async def _write(
        self, changes: Sequence[QueuedChange], edit: Edit, timeout_s: float | None
    ) -> Collection[Entry]:
        # The changes may come from several handles, and the first one's flag may be set already.
        target = changes[0].target._replace(degraded=DegradedFlag())
        removed = await target.write(edit, TimeBudget.of(timeout_s))
        for change in changes:
            change.target.degraded.is_set |= target.degraded.is_set
        self.on_progress(0.0)
        return removed


def _fail(changes: list[QueuedChange], error: Exception) -> None:
    for change in changes:
        if not change.result.done():
            # One exception object would collect the tracebacks of all callers.
            own = copy(error) if isinstance(error, DynamoError) else error
            change.result.set_exception(own.with_traceback(error.__traceback__))
