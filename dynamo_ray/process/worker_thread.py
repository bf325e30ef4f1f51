"""Threads that run an event loop's blocking calls."""

import asyncio
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any

from dynamo_ray.process import green

Job = tuple[Callable[[], Any], asyncio.Future[Any]]


class WorkerThread:
    """A thread that runs blocking calls in order, until it is stopped or garbage collected.

    It is used for every fsync of a vote or put, because it is faster than `run_in_executor`, which
    needs a second future and one more iteration of the event loop.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._thread: threading.Thread | None = None

    def run(self, act: Callable[[], Any]) -> asyncio.Future[Any]:
        """Return a future for the result of `act`. Starts a thread if none is running."""
        if self._thread is None:
            self._jobs: SimpleQueue[Job | None] = SimpleQueue()
            thread = threading.Thread(target=_work, args=[self._jobs], name=self._name, daemon=True)
            thread.start()
            self._thread, self._end = thread, weakref.finalize(self, self._jobs.put, None)
        future = asyncio.get_running_loop().create_future()
        self._jobs.put((act, future))
        return future

    def stop(self, wait: bool) -> None:
        """End the thread once the queued calls have run. With `wait`, block until then."""
        thread, self._thread = self._thread, None
        if thread is not None:
            self._end()
            if wait:
                thread.join()


def _work(jobs: SimpleQueue[Job | None]) -> None:
    while run_job(jobs.get()):
        pass


def run_job(job: Job | None) -> bool:
    """Run a (function, future) job and resolve the future. Return False if `job` is None (stop)."""
    # A function of its own, so that the waiting thread keeps no reference to the last call.
    if job is None:
        return False
    act, future = job
    try:
        outcome = future.set_result, act()
    except BaseException as error:
        outcome = future.set_exception, error
    with suppress(RuntimeError):  # the loop is closed
        future.get_loop().call_soon_threadsafe(_settle, future, *outcome)
    return True


def _settle(future: asyncio.Future[Any], settle: Callable[[Any], None], outcome: Any) -> None:
    if not future.cancelled():
        settle(outcome)


async def in_daemon_thread[T](work: Callable[[], T]) -> T:
    """Call `work` in a daemon thread, which cannot block program exit, and return its result."""
    result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    try:
        green.RealThread(partial(run_job, (work, result)), "dynamo_ray-read").start()
    except RuntimeError:  # no new threads can start during program exit
        return work()
    return await result
