"""Reads two keys with many callers of one client while it writes them, so that reads are shared."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from dynamo_ray.sim.checkers.history import OK, Read
from dynamo_ray.sim.virtual.times import SECOND
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.sim.workloads.ordinary_keys import Workload

HOT_KEYS = b"hot0", b"hot1"
WRITES = 4  # in each burst
READS_MAX = 12  # of each caller in a burst, because a fault can hold a write up for long


class HotKeys:
    def __init__(self, workload: Workload) -> None:
        self._workload, self._plan = workload, workload.plan
        self.keys = list(HOT_KEYS) if self._plan.readers and self._plan.clients else []

    async def run(self, worker: Worker) -> None:
        plan = self._plan
        # Only gets with the same R share a batch. With R = N, a whole put can overtake a get.
        for r in plan.r, plan.n:
            await asyncio.sleep(worker.rng.random() * plan.operations * worker.think_s / 2)
            writer = asyncio.ensure_future(self._write(worker, r))
            readers = (self._keep_reading(worker, r, writer) for _ in range(plan.readers))
            await asyncio.gather(writer, *readers)

    async def _write(self, worker: Worker, r: int) -> None:
        """Read each write back, while reads that may have missed it are in flight."""
        for _ in range(WRITES):
            write = self._workload.write(worker, self._key(worker), b"", None)
            write = replace(write, w=self._plan.w, strict=True, ttl_ms=0)
            await worker.put([write])
            if write.outcome != OK or not await _read(worker, write.key, r):
                return

    async def _keep_reading(self, worker: Worker, r: int, writer: asyncio.Future[None]) -> None:
        round_trip_s = 4 * self._plan.link_quality.delay_us / SECOND
        for _ in range(READS_MAX):
            if worker.rng.random() < 0.5:  # callers that go on at once stay in one batch
                await asyncio.sleep(worker.rng.random() * round_trip_s)
            if writer.done() or not await _read(worker, self._key(worker), r):
                return

    def _key(self, worker: Worker) -> bytes:
        return self.keys[worker.rng.random() < 0.25]


async def _read(worker: Worker, key: bytes, r: int) -> bool:
    read = Read(worker.name, key, r, False, 0)
    await worker.get([read])
    return read.outcome == OK
