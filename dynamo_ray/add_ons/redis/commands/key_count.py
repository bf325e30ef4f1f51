"""The cached key count for INFO. Counting lists all keys, so it is rate-limited."""

import asyncio
from collections import defaultdict
from dataclasses import dataclass

from dynamo_ray.add_ons.redis.logic.cell import CommandError
from dynamo_ray.add_ons.redis.logic.databases import database_of
from dynamo_ray.add_ons.redis.store import Store
from dynamo_ray.process import runtime

WAIT_S = 1.0
PAUSE_FACTOR = 20  # a count of several pages is followed by a pause this many times as long


@dataclass(slots=True)
class DatabaseCount:
    keys: int = 0
    expires: int = 0  # the keys with a TTL
    left_ms: int = 0  # their sum

    def __str__(self) -> str:
        average_ms = self.left_ms // max(1, self.expires)
        return f"keys={self.keys},expires={self.expires},avg_ttl={average_ms}"


class KeyCount:
    def __init__(self, store: Store) -> None:
        self.latest: dict[int, DatabaseCount] | None = None
        """The last count of each database's keys, or None if it has failed or there was none."""
        self._store = store
        self._task: asyncio.Task[None] | None = None
        self._due_at = 0.0

    @property
    def is_due(self) -> bool:
        return self._task is None and runtime.monotonic() >= self._due_at

    async def refresh(self) -> None:
        """Start recounting the keys if that is due, and wait up to WAIT_S seconds for it."""
        if self.is_due:
            self._task = asyncio.get_running_loop().create_task(self._count())
            await asyncio.wait([self._task], timeout=WAIT_S)

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()
        self._task = None

    async def _count(self) -> None:
        began, pages, ttls = runtime.monotonic(), 0, list[int]()
        counts = defaultdict[int, DatabaseCount](DatabaseCount)
        try:
            async for page, _ in self._store.pages(None, ttls=ttls):
                for key, left_ms in zip(page, ttls, strict=True):
                    count = counts[database_of(key)]
                    count.keys += 1
                    count.expires += left_ms > 0
                    count.left_ms += left_ms
                pages += 1
            self.latest, is_cheap = counts, pages == 1
        except CommandError:
            self.latest, is_cheap = None, False
        now, self._task = runtime.monotonic(), None
        self._due_at = now if is_cheap else now + PAUSE_FACTOR * (now - began)
