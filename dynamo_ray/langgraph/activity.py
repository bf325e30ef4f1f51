"""Tracks this process's pending writes to a LangGraph thread, so the next run can wait for them.

LangGraph writes in the background, even after a run is cancelled or its stream is abandoned.
Without the wait, those late writes would conflict with the next run.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import TypeVar
from weakref import WeakValueDictionary, ref

from langgraph.checkpoint.base.id import uuid6

from dynamo_ray.langgraph.chains import Chain
from dynamo_ray.langgraph.connection import Work
from dynamo_ray.langgraph.threads.thread import Thread
from dynamo_ray.process import runtime

T = TypeVar("T")

# LangGraph submits a queued write this soon after the previous one has ended.
GAP_S, GAP_ITERATIONS = 0.005, 20
POLL_S = 0.001  # the first pause; later ones grow with the time that was waited
PATIENCE_S = 5.0  # for one write
BURST_S = 1.0  # a run whose tasks keep writing for longer, without a checkpoint, is alive

_activities: WeakValueDictionary[tuple[int, bytes], Activity] = WeakValueDictionary()


def id_for_now() -> str:
    """Return a fresh checkpoint id for use as a timestamp, since these ids sort by time."""
    return str(uuid6(clock_seq=-2))  # as in `empty_checkpoint`


class Activity:
    """This process's pending writes to one LangGraph thread, across all checkpointers."""

    def __init__(self) -> None:
        self.latest_run = ""  # the id of the graph's run that began last
        # Those that may have queued writes. Unlike a WeakSet, this is safe across Python threads.
        self._graphs: set[ref[Chain]] = set()
        self._writes: set[object] = set()
        self._callers: set[object] = set()  # asynchronous ones that have not got their result yet
        self._turns: set[asyncio.Task[None]] = set()  # those that are ending
        self._ended_at = float("-inf")
        self.checkpoint = ""  # the id of the one that a graph has submitted last

    @classmethod
    def of(cls, thread: Thread) -> Activity:
        # A forked child must not wait for its parent's writes.
        return _activities.setdefault((os.getpid(), thread.keys.head), cls())

    def begin_run(self, run_id: str, graph: Chain) -> None:
        self.latest_run = run_id
        self._graphs -= {one for one in list(self._graphs) if _is_drained(one())}
        self._graphs.add(ref(graph))

    def write(self, thread: Thread, work: Work[T]) -> T:
        self._writes.add(work)
        try:
            return thread.connection.run(work)
        finally:
            self._end(work)

    async def awrite(self, thread: Thread, work: Work[T]) -> T:
        async def tracked() -> T:
            try:
                return await work
            finally:  # not in the caller, which may have been cancelled long before
                self._end(work)

        self._writes.add(work)
        self._callers.add(work)
        try:
            return await thread.connection.arun(tracked())
        finally:
            self._callers.discard(work)

    def settle(self, thread: Thread) -> None:
        """Wait until the writes that were made before this call are stored."""
        if self._writes or (self._gap_left_s() > 0 and self._may_have_queued_writes()):
            connection = thread.connection
            connection.run(self._settle(connection.sleep, lambda: set(self._writes)))

    async def asettle(self) -> None:
        """Wait until this LangGraph thread's pending writes and lock releases have finished."""
        loop = asyncio.get_running_loop()
        if turns := [task for task in list(self._turns) if task.get_loop() is loop]:
            await asyncio.wait(turns)
        await self.await_writes()

    def end_turn(self, work: Work[None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._turns.add(task)
        task.add_done_callback(self._turns.discard)
        return task

    async def await_writes(self) -> None:
        if self._writes or self._callers or self._may_have_queued_writes():
            await self._settle(_sleep_on_loop, lambda: self._writes | self._callers)

    async def _settle(
        self, sleep: Callable[[float], Awaitable[None]], pending: Callable[[], set[object]]
    ) -> None:
        now, burst_ends = id_for_now(), runtime.monotonic() + BURST_S
        while True:
            before, ended_at = self.checkpoint, self._ended_at
            await sleep(max(self._gap_left_s(), 0))
            writes, began = pending(), runtime.monotonic()
            if not writes and self._ended_at == ended_at:
                return
            while writes & pending():
                waited_s = runtime.monotonic() - began
                if waited_s >= PATIENCE_S:  # their event loop may be gone, so nobody waits again
                    self._writes -= writes
                    self._callers -= writes
                    return
                await sleep(max(POLL_S, waited_s / 4))
            if self.checkpoint > now:  # the run is alive, and its earlier checkpoints are stored
                return
            if self.checkpoint != before:
                burst_ends = runtime.monotonic() + BURST_S
            elif began >= burst_ends:
                return

    def _may_have_queued_writes(self) -> bool:
        return not all(_is_drained(one()) for one in list(self._graphs))

    def _gap_left_s(self) -> float:
        if not self.latest_run:  # only a graph has a queue of writes
            return 0
        return min(self._ended_at + GAP_S - runtime.monotonic(), GAP_S)

    def _end(self, work: object) -> None:
        self._ended_at = runtime.monotonic()
        self._writes.discard(work)


def _is_drained(graph: Chain | None) -> bool:
    # A graph waits for all its writes before it returns, and a queued write keeps it in memory.
    return graph is None or graph.has_returned


async def _sleep_on_loop(seconds: float) -> None:
    """Sleep, then let the event loop run several more iterations, so LangGraph's tasks catch up."""
    await runtime.sleep(seconds)
    for _ in range(GAP_ITERATIONS):
        await runtime.sleep(0)


def settle(thread: Thread) -> None:
    if activity := _activities.get((os.getpid(), thread.keys.head)):
        activity.settle(thread)


async def asettle(thread: Thread) -> None:
    if activity := _activities.get((os.getpid(), thread.keys.head)):
        await activity.asettle()
