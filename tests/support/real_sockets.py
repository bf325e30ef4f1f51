"""Virtual time with real sockets. It needs none of the simulator's packages."""

import asyncio
import selectors
import time
from collections.abc import Coroutine
from typing import Any

import pytest

from dynamo_ray.process import runtime


class _Selector(selectors.DefaultSelector):
    """A selector with a clock, `now`, that moves only by the waits that end without an event."""

    def __init__(self) -> None:
        super().__init__()
        self.now = time.monotonic()

    def select(self, timeout: float | None = None) -> Any:
        events = super().select(timeout)  # a real wait, in which the kernel delivers what was sent
        self.now += 1e-6 if events or not timeout else timeout
        return events


def run_with_real_sockets(work: Coroutine[Any, Any, Any], timeout_s: float = 60.0) -> Any:
    """Run a coroutine that uses no threads, with a clock that stands while there is work to do."""
    selector = _Selector()
    loop = asyncio.SelectorEventLoop(selector)
    vars(loop)["time"] = lambda: selector.now
    with pytest.MonkeyPatch.context() as patch, asyncio.Runner(loop_factory=lambda: loop) as runner:
        patch.setattr(runtime, "monotonic", loop.time)
        return runner.run(asyncio.wait_for(work, timeout_s))
