"""Serialises all appends and other operations on a log, using a queue and one thread.

Records that queue up during a write are appended together. A small append runs directly on the
event loop if the thread is idle. A queued operation runs even if the task that awaits it is
cancelled, because a thread cannot be interrupted.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

from dynamo_ray import runtime
from dynamo_ray.storage.errors import AppendFailedError

Record = TypeVar("Record")
Seen = TypeVar("Seen")
Got = TypeVar("Got")
Written = Callable[[list[Record], int, AppendFailedError | None], None]


class _Turn(NamedTuple):
    after: int  # the total number of records that must be written before the call runs
    decide: Callable[[], Any]
    act: Callable[[Any], Any]
    done: asyncio.Future[tuple[Any, Any]]


class Writer(Generic[Record]):
    """Appends records to one log in order and in batches. Must be used from one event loop.

    - `write(records)` must append the whole batch or nothing, and return an error or None.
    - `on_written(records, size, error)` is called on the event loop after each write. After an
      error, the records that are still queued are dropped, as they may depend on the failed ones.
    - `size_of(record)` returns a record's size in bytes.
    - `is_short(size)` decides whether a batch is written on the event loop instead of in a thread.
    - `soon(callback)` schedules a callback for the end of the current loop iteration.
    """

    def __init__(
        self,
        write: Callable[[list[Record]], AppendFailedError | None],
        on_written: Written[Record],
        size_of: Callable[[Record], int],
        *,
        is_short: Callable[[int], bool] = lambda size: False,
        soon: Callable[[Callable[[], None]], object] | None = None,
    ) -> None:
        # The queue is unbounded, because the number of requests in flight is already limited.
        self.waiting: list[Record] = []
        """The queue of unwritten records. After appending to it, call `write_soon` or `go_on`."""
        self.is_busy = False
        """True while the writer's thread is using the log, and after the writer is closed."""
        self._write, self._on_written, self._size_of = write, on_written, size_of
        self._is_short, self._soon = is_short, soon
        self._is_due = False
        self._taken = 0
        self._turns: deque[_Turn] = deque()
        self._thread = runtime.Executor(1, "log")
        self._is_over = False
        self._end: asyncio.Future[Any] | None = None

    def write_soon(self) -> None:
        if self.waiting and not self._is_due and not self.is_busy:
            self._is_due = True
            (self._soon or asyncio.get_running_loop().call_soon)(self.go_on)

    def go_on(self) -> None:
        self._is_due = False
        while not self.is_busy:
            if self._turns and self._turns[0].after <= self._taken:
                turn = self._turns.popleft()
                seen = turn.decide()
                self._in_thread(partial(turn.act, seen), partial(self._on_turn, turn.done, seen))
            elif self.waiting:
                records = self._take()
                size = sum(map(self._size_of, records))
                if self._is_short(size):
                    self._report(records, size, self._write(records))
                else:
                    on_end = partial(self._on_end, records, size)
                    self._in_thread(partial(self._write, records), on_end)
            else:
                break

    def drop(self) -> None:
        self._take()

    async def run(self, act: Callable[..., Got], *args: Any) -> Got:
        """Call `act` in the log's thread after all work queued so far, and return its result."""
        _, got = await self.in_turn(lambda: None, lambda _: act(*args))
        return got

    async def in_turn(
        self, decide: Callable[[], Seen], act: Callable[[Seen], Got]
    ) -> tuple[Seen, Got]:
        """Queue a two-step call behind the pending log writes, and return both steps' results.

        First `decide()` runs on the event loop. Then `act` runs in the log's thread, with the
        result of `decide` as its argument.
        """
        if self._is_over:
            raise asyncio.CancelledError(
                "a log operation was cancelled, because the node is stopping and has closed its"
                " log; no action is needed"
            )
        done = asyncio.get_running_loop().create_future()
        self._turns.append(_Turn(self._taken + len(self.waiting), decide, act, done))
        self.go_on()
        seen, got = await done
        return seen, got

    async def written(self) -> None:
        await self.run(lambda: None)

    async def close(self, last: Callable[[], None]) -> None:
        """Finish all queued work, run `last` as the final call, and stop the thread. Idempotent."""
        if self._end is None:
            self._end = asyncio.ensure_future(self.run(self._finish, last))
        await asyncio.shield(self._end)

    def abandon(self) -> None:
        """Simulate a kill: let the current write finish, drop the queue, and run no callbacks."""
        self.is_busy = self._is_over = True
        self._clear_queue()
        self._thread.shutdown(cancel_futures=True)

    def _finish(self, last: Callable[[], None]) -> None:
        try:
            last()
        finally:
            self._is_over = True

    def _take(self) -> list[Record]:
        records = self.waiting.copy()
        self.waiting.clear()
        self._taken += len(records)
        return records

    def _report(self, records: list[Record], size: int, problem: AppendFailedError | None) -> None:
        if problem is not None:
            self.drop()
        self._on_written(records, size, problem)

    def _in_thread(self, act: Callable[[], Any], on_end: Callable[[Any], None]) -> None:
        self.is_busy = True
        working = asyncio.get_running_loop().run_in_executor(self._thread, act)
        working.add_done_callback(on_end)

    def _on_end(self, records: list[Record], size: int, working: asyncio.Future[Any]) -> None:
        if not self._is_over:
            self.is_busy = False
            try:
                self._report(records, size, working.result())
            finally:
                self.go_on()

    def _on_turn(
        self, done: asyncio.Future[tuple[Any, Any]], seen: Any, working: asyncio.Future[Any]
    ) -> None:
        self.is_busy = self._is_over
        error = None if working.cancelled() else working.exception()
        if done.done() or working.cancelled():
            done.cancel()
        elif error is not None:
            done.set_exception(error)
        else:
            done.set_result((seen, working.result()))
        if self._is_over:
            self._clear_queue()
            self._thread.shutdown(wait=False)
        # Let the awaiting task resume first, because the next `decide` may depend on its changes.
        asyncio.get_running_loop().call_soon(self.go_on)

    def _clear_queue(self) -> None:
        self.waiting.clear()
        while self._turns:
            self._turns.popleft().done.cancel()
