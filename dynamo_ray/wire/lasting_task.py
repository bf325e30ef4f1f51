"""A background task that outlasts a program's cancellation of all tasks in its event loop."""

import asyncio
from collections.abc import Callable

from dynamo_ray.wire.options import ignore
from dynamo_ray.wire.peers import PAUSE_S


class LastingTask:
    """Runs the task that `start` returns, and starts it again if others cancel it.

    That usually means that the loop is ending, so the next task starts only after PAUSE_S.
    """

    def __init__(
        self, start: Callable[[], asyncio.Task[None]], on_cancelled: Callable[[], None] = ignore
    ) -> None:
        self._start, self._on_cancelled = start, on_cancelled
        self._current: asyncio.Task[None] | asyncio.TimerHandle | None = None  # None once ended
        self._begin()

    def cancel(self) -> None:
        """End the task for good."""
        current, self._current = self._current, None
        if current is not None:
            current.cancel()

    def _begin(self) -> None:
        self._current = task = self._start()
        task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled() and task is self._current:
            self._on_cancelled()
            self._current = task.get_loop().call_later(PAUSE_S, self._begin)
