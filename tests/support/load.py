"""A background workload that puts and gets keys and records which puts were acknowledged.

Each worker has its own keys and passes the latest context with every put. A key should therefore
hold exactly one value, from the last acknowledged put or a later one. A put that was applied twice
shows up as a sibling, and its key is recorded in `doubled`.
"""

import asyncio
from collections import Counter
from typing import Any

from dynamo_ray.errors import DynamoError
from dynamo_ray.process import runtime


class Load:
    """An async context manager that runs put and get workers for the duration of its block."""

    def __init__(self, client: Any, workers: int = 8, keys: int = 10, name: str = "load") -> None:
        self.client = client
        self.keys = [[f"{name}:{w}:{i}" for i in range(keys)] for w in range(workers)]
        self.acknowledged: dict[str, int] = {}
        self.tried: dict[str, int] = {}
        self.errors: list[DynamoError] = []
        self.doubled: list[str] = []
        self.done: Counter[str] = Counter()
        self.longest_gap_s = 0.0  # longest time in which no operation completed
        self.slowest_s = 0.0  # duration of the slowest operation
        self._contexts: dict[str, bytes] = {}
        self._last_end = runtime.monotonic()
        self._going = True
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Load:
        self._last_end = runtime.monotonic()
        self._tasks = [asyncio.create_task(self._work(keys)) for keys in self.keys]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._going = False
        await asyncio.gather(*self._tasks)

    async def more(self, operations: int = 100, timeout_s: float = 60.0) -> None:
        """Wait until `operations` more operations have succeeded."""
        wanted = self.done.total() + operations
        deadline = runtime.monotonic() + timeout_s
        while self.done.total() < wanted:
            assert runtime.monotonic() < deadline, f"{self.done}, {self.errors[:3]}"
            await asyncio.sleep(0.005)

    async def _work(self, keys: list[str]) -> None:
        turn = 0
        while self._going:
            key = keys[turn % len(keys)]
            turn += 1
            began = runtime.monotonic()
            try:
                await self._put(key)
                began = self._ended("put", began)
                found = await self.client.get(key)
                self._ended("get", began)
                self._contexts[key] = found.context
                if len(found.siblings) > 1:
                    self.doubled.append(key)
            except DynamoError as error:
                self.errors.append(error)

    async def _put(self, key: str) -> None:
        number = self.tried[key] = self.tried.get(key, 0) + 1
        if key not in self._contexts:
            self._contexts[key] = (await self.client.get(key)).context
        context = self._contexts.pop(key)
        done = await self.client.put(key, b"%d" % number, context)
        self._contexts[key] = done.context
        self.acknowledged[key] = number

    def _ended(self, kind: str, began: float) -> float:
        now = runtime.monotonic()
        self.longest_gap_s = max(self.longest_gap_s, now - self._last_end)
        self.slowest_s = max(self.slowest_s, now - began)
        self._last_end = now
        self.done[kind] += 1
        return now

    async def check(self, client: Any, siblings: bool = False) -> None:
        """Assert that no acknowledged put is lost or, unless `siblings` is set, duplicated."""
        found = await client.get_many(self.acknowledged, r=3, strict=True, timeout_s=5)
        for key, number in self.acknowledged.items():
            values = [int(sibling.value) for sibling in found[key].siblings]
            assert max(values, default=0) >= number, f"{key}: {values}, acknowledged {number}"
            assert max(values) <= self.tried[key]
            assert siblings or len(values) == 1, f"{key}: {values}"
