"""Locks, events and futures for the threads of simulated processes (see world.py)."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from dynamo_ray.sim.virtual.world import Process, Thread, Threads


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


def call_in_loop[T](threads: Threads, work: Coroutine[Any, Any, T], loop: Process) -> T:
    is_done = Event(threads)
    task: asyncio.Task[T] = loop.create_task(work)
    task.add_done_callback(lambda _: is_done.set())
    is_done.wait()
    return task.result()
