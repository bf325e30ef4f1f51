"""Keeps an AsyncClient's timers in real time, in an event loop whose clock a test has replaced.

asyncio's loop reads `time.monotonic`. If that stands still, no call would ever be retried or time
out. The application's own timers must stay in the test's time, so the loop asks who is calling.
uvloop, which runs the members and the blocking clients, has a clock of its own.
"""

import sys
from asyncio import BaseEventLoop, SelectorEventLoop, TimerHandle
from collections.abc import Callable
from contextlib import AbstractContextManager
from heapq import heappop, heappush
from typing import Any
from unittest.mock import patch

from dynamo_ray.testing.unmocked import clocks

MAX_WAIT_S = 3600.0  # a selector refuses very long time-outs
_HELPERS = {"asyncio.tasks", "asyncio.timeouts"}  # these set timers for their callers


def real_timers() -> AbstractContextManager[object]:
    """Give the store's code real time in asyncio's loops, during a `with` block."""
    return patch.multiple(SelectorEventLoop, time=_time, call_at=_call_at)


def _is_called_by_store(loop: BaseEventLoop) -> bool:
    if type(loop) is not SelectorEventLoop:  # a subclass may have its own idea of time
        return False
    frame = sys._getframe(2)
    while frame.f_back and (
        frame.f_globals.get("__name__") in _HELPERS or frame.f_code.co_name == "call_later"
    ):
        frame = frame.f_back
    return str(frame.f_globals.get("__name__")).startswith("dynamo_ray.")


def _time(loop: BaseEventLoop) -> float:
    return float(clocks.monotonic()) if _is_called_by_store(loop) else BaseEventLoop.time(loop)


def _call_at(
    loop: Any, when: float, callback: Callable[..., object], *args: Any, context: Any = None
) -> TimerHandle:
    if loop.is_closed() or not _is_called_by_store(loop):
        return BaseEventLoop.call_at(loop, when, callback, *args, context=context)
    if not isinstance(loop._selector.select, _TimedSelect):
        loop._selector.select = _TimedSelect(loop)
    timer = TimerHandle(when, callback, args, loop, context)
    heappush(loop._selector.select.timers, timer)
    return timer


class _TimedSelect:
    """A loop's wait for I/O, which also starts the store's `timers`, a heap, when they are due."""

    def __init__(self, loop: Any) -> None:
        self.timers: list[TimerHandle] = []
        self._loop, self._select = loop, loop._selector.select

    def __call__(self, timeout: float | None = None) -> Any:
        timers = self.timers
        if timers:
            left_s = max(0.0, timers[0].when() - clocks.monotonic())
            timeout = min(left_s, MAX_WAIT_S if timeout is None else timeout)
        events = self._select(timeout)
        while timers and timers[0].when() <= clocks.monotonic():
            # One turn later, so that a reply that has arrived is read before its time-out.
            self._loop.call_soon(self._loop._ready.append, heappop(timers))
        return events
