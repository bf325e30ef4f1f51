"""Runs a limited number of a command's steps at the same time."""

import asyncio
from collections.abc import Coroutine
from typing import Any, Self


class LimitedTasks:
    """Up to `limit` running tasks. The block waits for them, or cancels them after an error.

    Unlike a TaskGroup, it raises the first error as it is.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._tasks: dict[asyncio.Task[None], None] = {}  # an ordered set

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error: type[BaseException] | None, *_: object) -> None:
        try:
            if error is None:
                await self._wait_until(0)
        finally:
            for task in self._tasks:
                task.cancel()

    async def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Start `work`, and wait until there is room for more."""
        self._tasks[asyncio.create_task(work)] = None
        await self._wait_until(self._limit - 1)

    async def _wait_until(self, running: int) -> None:
        while len(self._tasks) > running:
            await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in [one for one in self._tasks if one.done()]:
                del self._tasks[task]
                task.result()
