"""Tracks the writes that LangGraph has handed to the checkpointer for one run, to wait for them.

LangGraph writes in the background, and reports an interrupt before it is stored. A caller that then
leaves the stream can begin the next run, or end its turn, while those writes are still under way.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager

from dynamo_ray import runtime

GAP_S = 0.005  # LangGraph hands over a queued write within this time after the previous one
PATIENCE_S = 5.0

Sleep = Callable[[float], Awaitable[None]]


class Activity:
    def __init__(self) -> None:
        self.has_interrupted = False
        self._mutex = threading.Lock()
        self._begun = self._ended = 0

    @contextmanager
    def writing(self, interrupts: bool = False) -> Iterator[None]:
        with self._mutex:
            self._begun += 1
            self.has_interrupted |= interrupts
        try:
            yield
        finally:
            with self._mutex:
                self._ended += 1

    async def settle(self, sleep: Sleep) -> None:
        """Wait until the run has stopped writing, but at most PATIENCE_S."""
        give_up = runtime.monotonic() + PATIENCE_S
        while runtime.monotonic() < give_up:
            ended = self._ended
            await sleep(GAP_S)
            if self._begun == ended:
                return


async def settle_interrupted(activities: Sequence[Activity], sleep: Sleep) -> None:
    """Wait until those of the runs that have stopped at an interrupt have stored it."""
    await sleep(GAP_S)
    for activity in activities:
        if activity.has_interrupted:
            await activity.settle(sleep)
