"""Serialises all appends and other operations on a log, using a queue and one thread.

Records that queue up during a write are appended together. A small append runs directly on the
event loop if the thread is idle. A queued operation runs even if the task that awaits it is
cancelled, because a thread cannot be interrupted.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeVar

from dynamo_ray.process import runtime
from dynamo_ray.storage.errors import AppendFailedError

Record = TypeVar("Record")
Prepared = TypeVar("Prepared")
Result = TypeVar("Result")
OnWritten = Callable[[list[Record], int, AppendFailedError | None], None]


class _Job(NamedTuple):
    after: int  # the total number of records that must be written before the call runs
    prepare: Callable[[], Any]
    act: Callable[[Any], Any]
    done: asyncio.Future[tuple[Any, Any]]


class Writer[Record]:
    """Appends records to one log in order and in batches. Must be used from one event loop.

    - `write(records)` must append the whole batch or nothing, and return an error or None.
    - `on_written(records, size, error)` is called on the event loop after each write. After an
      error, the records that are still queued are dropped, as they may depend on the failed ones.
    - `size_of(record)` returns a record's size in bytes.
    - `is_inline(size)` decides whether a batch is written on the event loop instead of in a thread.
    - `soon(callback)` schedules a callback for the end of the current loop iteration.
    - `start(records)` tries to start a background write, and returns whether it started.
    """

    def __init__(
        self,
        write: Callable[[list[Record]], AppendFailedError | None],
        on_written: OnWritten[Record],
        size_of: Callable[[Record], int],
        *,
        is_inline: Callable[[int], bool] = lambda size: False,
        soon: Callable[[Callable[[], None]], object] | None = None,
        start: Callable[[list[Record]], bool] = lambda records: False,
    ) -> None:
        # The queue is unbounded, because the number of requests in flight is already limited.
        self.waiting: list[Record] = []
        """The queue of unwritten records. After appending to it, call `write_soon` or `process`."""
        self.is_busy = False
        """True while the writer's thread is using the log, and after the writer is closed."""
        self._write, self._on_written, self._size_of = write, on_written, size_of
        self._is_inline, self._soon, self._start = is_inline, soon, start
        self._is_scheduled = False
        self._dequeued = 0
        self._jobs: deque[_Job] = deque()
        self._thread = runtime.Executor("log")
        self._is_closed = False
        self._close_task: asyncio.Future[Any] | None = None

    @property
    def has_jobs(self) -> bool:
        """Whether any function passed to `run` is still queued."""
        return bool(self._jobs)

    def write_soon(self) -> None:
        if self.waiting and not self._is_scheduled and not self.is_busy:
            self._is_scheduled = True
            (self._soon or asyncio.get_running_loop().call_soon)(self.process)

    def process(self) -> None:
        self._is_scheduled = False
        while not self.is_busy:
            if self._jobs and self._jobs[0].after <= self._dequeued:
                job = self._jobs.popleft()
                prepared = job.prepare()
                self._in_thread(
                    partial(job.act, prepared), partial(self._on_job_done, job.done, prepared)
                )
            elif self.waiting:
                records = self._dequeue()
                size = sum(map(self._size_of, records))
                if self._is_inline(size):
                    self._report(records, size, self._write(records))
                elif self._start(records):
                    self.is_busy = True
                else:
                    self._write_in_thread(records, size)
            else:
                break

    def drop(self) -> None:
        self._dequeue()

    async def run(self, func: Callable[..., Result], *args: Any) -> Result:
        """Call `func` in the log's thread after all work queued so far, and return its result."""
        _, result = await self.run_prepared(lambda: None, lambda _: func(*args))
        return result

    async def run_prepared(
        self, prepare: Callable[[], Prepared], act: Callable[[Prepared], Result]
    ) -> tuple[Prepared, Result]:
        """Queue a two-step call behind the pending log writes, and return both steps' results.

        First `prepare()` runs on the event loop. Then `act` runs in the log's thread, with the
        result of `prepare` as its argument.
        """
        if self._is_closed:
            raise asyncio.CancelledError(
                "a log operation was cancelled, because the node is stopping and has closed its"
                " log; no action is needed"
            )
        done = asyncio.get_running_loop().create_future()
        self._jobs.append(_Job(self._dequeued + len(self.waiting), prepare, act, done))
        self.process()
        prepared, result = await done
        return prepared, result

    async def written(self) -> None:
        await self.run(lambda: None)

    async def close(self, last: Callable[[], None]) -> None:
        """Finish all queued work, run `last` as the final call, and stop the thread. Idempotent."""
        if self._close_task is None:
            self._close_task = asyncio.ensure_future(self.run(self._finish, last))
        await asyncio.shield(self._close_task)

    def abandon(self) -> None:
        """Simulate a kill: let the current write finish, drop the queue, and run no callbacks."""
        self.is_busy = self._is_closed = True
        self._clear_queue()
        self._thread.stop(wait=True)

    def _finish(self, last: Callable[[], None]) -> None:
        try:
            last()
        finally:
            self._is_closed = True

    def _dequeue(self) -> list[Record]:
        records = self.waiting.copy()
        self.waiting.clear()
        self._dequeued += len(records)
        return records

    def _report(self, records: list[Record], size: int, problem: AppendFailedError | None) -> None:
        if problem is not None:
            self.drop()
        self._on_written(records, size, problem)

    def _in_thread(self, act: Callable[[], Any], on_end: Callable[[Any], None]) -> None:
        self.is_busy = True
        self._thread.run(act).add_done_callback(on_end)

    def _write_in_thread(self, records: list[Record], size: int) -> None:
        write = partial(self._write, records)
        self._in_thread(write, lambda working: self._on_end(records, size, working.result))

    def on_background_end(self, records: list[Record], is_written: bool) -> None:
        """Finish a background append. If it was not written, retry in the log's thread."""
        size = sum(map(self._size_of, records))
        if is_written:
            self._on_end(records, size, lambda: None)
        else:
            self._write_in_thread(records, size)

    def _on_end(
        self, records: list[Record], size: int, outcome: Callable[[], AppendFailedError | None]
    ) -> None:
        if not self._is_closed:
            self.is_busy = False
            try:
                self._report(records, size, outcome())
            finally:
                self.process()

    def _on_job_done(
        self, done: asyncio.Future[tuple[Any, Any]], prepared: Any, working: asyncio.Future[Any]
    ) -> None:
        self.is_busy = self._is_closed
        error = None if working.cancelled() else working.exception()
        if done.done() or working.cancelled():
            done.cancel()
        elif error is not None:
            done.set_exception(error)
        else:
            done.set_result((prepared, working.result()))
        if self._is_closed:
            self._clear_queue()
            self._thread.stop(wait=False)
        # Let the awaiting task resume first, because the next `prepare` may depend on its changes.
        asyncio.get_running_loop().call_soon(self.process)

    def _clear_queue(self) -> None:
        self.waiting.clear()
        while self._jobs:
            self._jobs.popleft().done.cancel()
