"""The background tasks of a member."""

import asyncio
import logging
from collections.abc import Coroutine, Iterator
from typing import Any

from dynamo_ray.core.ordered import OrderedSet
from dynamo_ray.server.fail_stop import stop_if_invariant_failed

_log = logging.getLogger("dynamo_ray.server")


class BackgroundTasks:
    """The tasks that are running. A task's error is logged; a failed assertion ends the process."""

    def __init__(self) -> None:
        self._tasks = OrderedSet[asyncio.Task[None]]()

    def __iter__(self) -> Iterator[asyncio.Task[None]]:
        return iter(self._tasks)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            stop_if_invariant_failed(error)
            _log.error("background task %s failed", task.get_coro(), exc_info=error)

    def cancel(self) -> None:
        for task in tuple(self._tasks):
            task.cancel()
