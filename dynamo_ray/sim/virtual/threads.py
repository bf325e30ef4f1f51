"""Deterministic threads for simulated processes: one runs at a time, in an order set by the seed.

Each thread is a greenlet, so it can be suspended anywhere. It is suspended for a random time at
every disk call, and whenever it waits for a lock. Meanwhile, event loops and other threads run.
Different seeds therefore try different interleavings, and a seed that finds a race reproduces it.
"""

from __future__ import annotations

import asyncio
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar

from greenlet import greenlet  # type: ignore[import-untyped]

if TYPE_CHECKING:
    from dynamo_ray.sim.virtual.world import Process, ScheduledCall, World

T = TypeVar("T")

START_S = 5e-5  # the maximum delay before a thread starts, or resumes after a wait


class KilledError(BaseException):
    """Raised in a thread or callback of a killed simulated process, to unwind its stack."""


class Thread:
    def __init__(self, process: Process, action: Callable[[], Any], queue: deque[Thread]) -> None:
        self.process = process
        self.future = process.create_future()
        self.queue = queue
        self.wakeup: ScheduledCall | None = None
        """The callback that will resume this thread, or None while it waits with no timeout."""
        self.result: Any = None
        self.error: BaseException | None = None
        self._action = action
        self._stack = greenlet(self._work)

    @property
    def has_begun(self) -> bool:
        return bool(self._stack)

    @property
    def is_done(self) -> bool:
        return bool(self._stack.dead)

    def run(self) -> None:
        self._stack.switch()

    def suspend(self) -> None:
        """Suspend this thread until the scheduler resumes it. Must be called from the thread."""
        assert self._stack.parent is not None
        self._stack.parent.switch()
        if self.process.is_dead:
            raise KilledError

    def _work(self) -> None:
        try:
            self.result = self._action()
        except BaseException as error:
            self.error = error


class Threads:
    def __init__(self, world: World) -> None:
        self.current: Thread | None = None
        self._world = world
        self._rng = world.stream("threads")
        self._running: dict[Thread, None] = {}

    def start(self, process: Process, executor: Executor | None, func: Any, args: Any) -> Any:
        queue = deque[Thread]() if executor is None else executor.queue
        thread = Thread(process, lambda: func(*args), queue)
        queue.append(thread)
        if len(queue) == 1:
            self._begin(thread)
        return thread.future

    def sleep(self, seconds: float) -> None:
        """Suspend the current thread for `seconds`. Do nothing if called from an event loop."""
        thread = self.current
        if thread is not None:
            thread.wakeup = self._world.after(seconds, None, self._resume, thread)
            thread.suspend()

    def wait(
        self, predicate: Callable[[], bool], waiting: list[Thread], timeout_s: float | None = None
    ) -> bool:
        """Block until `predicate()` returns True. Return False if the timeout expires first.

        The blocked thread is added to `waiting`. Code that may make `predicate()` true must
        call `wake(waiting)`. If called from an event loop, this blocks the whole loop.
        """
        thread, world = self.current, self._world
        if thread is None:
            return predicate() or world.block(predicate, timeout_s)
        ends_at = None if timeout_s is None else world.now + timeout_s
        while not predicate():
            if ends_at is not None and world.now >= ends_at:
                return False
            if ends_at is None:
                thread.wakeup = None
            else:
                thread.wakeup = world.at(ends_at, None, self._resume, thread)
            waiting.append(thread)
            try:
                thread.suspend()
            finally:
                waiting.remove(thread)
        return True

    def wake(self, waiting: list[Thread]) -> None:
        for thread in waiting:
            if thread.wakeup is not None:
                thread.wakeup.cancel()
            self._resume_soon(thread)

    def kill(self, process: Process) -> None:
        """Terminate the threads of a killed process by raising KilledError in each of them."""
        for thread in [one for one in self._running if one.process is process]:
            del self._running[thread]
            if thread is not self.current and thread.has_begun:
                self._switch(thread)
                assert thread.is_done, "a thread kept running after its process was killed"

    def _begin(self, thread: Thread) -> None:
        self._running[thread] = None
        self._resume_soon(thread)

    def _resume_soon(self, thread: Thread) -> None:
        delay_s = START_S * self._rng.random()
        thread.wakeup = self._world.after(delay_s, None, self._resume, thread)

    def _resume(self, thread: Thread) -> None:
        process = thread.process
        if process.is_dead:
            return
        if process.is_paused:
            process.due.append(self._world.entry(None, self._resume, thread))
            return
        self._world.enter(process)
        if thread.has_begun or not thread.future.cancelled():
            self._switch(thread)
            if not thread.is_done:
                return
        self._running.pop(thread, None)
        thread.queue.popleft()
        if thread.queue:
            self._begin(thread.queue[0])
        self._world.soon(process, _finish, thread)

    def _switch(self, thread: Thread) -> None:
        before, self.current = self.current, thread
        events._set_running_loop(None)  # a worker thread has no running event loop
        thread.run()
        events._set_running_loop(self._world.current)
        self.current = before


def _finish(thread: Thread) -> None:
    if thread.future.cancelled():
        return
    if thread.error is not None:
        thread.future.set_exception(thread.error)
    else:
        thread.future.set_result(thread.result)


class Executor:
    def __init__(self, threads: Threads) -> None:
        self.queue: deque[Thread] = deque()
        self._threads = threads

    def run(self, act: Callable[[], Any]) -> Any:
        loop: Any = asyncio.get_running_loop()
        return loop.run_in_executor(self, act)

    def stop(self, wait: bool) -> None:
        if wait:
            self._threads.wait(lambda: not self.queue, [])


class Lock:
    def __init__(self, threads: Threads) -> None:
        self._threads = threads
        self._is_held = False
        self._waiting: list[Thread] = []

    def __enter__(self) -> None:
        self._threads.wait(lambda: not self._is_held, self._waiting)
        self._is_held = True

    def __exit__(self, *_: object) -> None:
        self._is_held = False
        self._threads.wake(self._waiting)


class Event:
    def __init__(self, threads: Threads) -> None:
        self._threads = threads
        self._is_set = False
        self._waiting: list[Thread] = []

    def set(self) -> None:
        self._is_set = True
        self._threads.wake(self._waiting)

    def clear(self) -> None:
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    def wait(self, timeout: float | None = None) -> bool:
        return self._threads.wait(self.is_set, self._waiting, timeout)


class Answer:
    """A simulated `concurrent.futures.Future`, on which a simulated thread can block."""

    def __init__(self, threads: Threads) -> None:
        self._threads = threads
        self._is_done = Event(threads)
        self._result: Any = None
        self._error: BaseException | None = None

    def set_result(self, result: Any) -> None:
        self._result = result
        self._is_done.set()

    def set_exception(self, error: BaseException) -> None:
        self._error = error
        self._is_done.set()

    def result(self, timeout: float | None = None) -> Any:
        if not self._is_done.wait(timeout):
            raise TimeoutError
        if self._error is not None:
            raise self._error
        return self._result


def call_in_loop(threads: Threads, work: Coroutine[Any, Any, T], loop: Process) -> T:
    is_done = Event(threads)
    task: asyncio.Task[T] = loop.create_task(work)
    task.add_done_callback(lambda _: is_done.set())
    is_done.wait()
    return task.result()
