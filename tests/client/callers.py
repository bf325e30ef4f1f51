"""Helpers that call a blocking client from threads, event loops, forks and signal handlers."""

import asyncio
import os
import pickle
import select
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, NamedTuple

from dynamo_ray.process import runtime

HANG_S = 30.0


class End(NamedTuple):
    """The result or error of a call, and its duration."""

    result: Any
    error: BaseException | None
    took_s: float

    def get(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.result


Work = Callable[[], Any]


def end_of(work: Work) -> End:
    began = runtime.monotonic()
    try:
        result, error = work(), None
    except Exception as caught:
        result, error = None, caught
    return End(result, error, runtime.monotonic() - began)


def in_threads(works: list[Work]) -> list[End]:
    """Run the functions concurrently, each in its own thread, and return their outcomes."""
    with ThreadPoolExecutor(len(works)) as pool:
        return list(pool.map(end_of, works))


def in_a_loop(works: list[Work]) -> list[End]:
    """Run each function inside its own running event loop, and return their outcomes."""

    async def call(work: Work) -> End:
        return end_of(work)

    return [end.get() for end in in_threads([lambda w=w: asyncio.run(call(w)) for w in works])]


def in_a_fork(works: list[Work], limit_s: float = HANG_S) -> list[End]:
    """Run the functions in threads of a forked child, and return their outcomes.

    Raises TimeoutError if the child does not report within `limit_s`.
    """
    ours, theirs = os.pipe()
    pid = os.fork()
    if not pid:
        status = 1
        try:
            os.close(ours)
            with os.fdopen(theirs, "wb") as pipe:
                ends = in_threads(works)
                pickle.dump(ends, pipe)
            status = 0
        finally:
            os._exit(status)
    os.close(theirs)
    try:
        with os.fdopen(ours, "rb") as pipe:
            if not select.select([pipe], [], [], limit_s)[0]:
                raise TimeoutError(f"the child has not ended in {limit_s:g} s")
            ends: list[End] = pickle.load(pipe)
            return ends
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


@contextmanager
def handler(act: Callable[[], None], after_s: float) -> Iterator[None]:
    """Call `act` from a signal handler `after_s` seconds after the block is entered."""
    before = signal.signal(signal.SIGALRM, lambda *_: act())
    signal.setitimer(signal.ITIMER_REAL, after_s)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
