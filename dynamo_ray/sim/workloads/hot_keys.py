"""Reads two keys with many callers of one client, which share reads, while another writes them."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from dynamo_ray.sim.checkers.history import OK, Read
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.virtual.times import SECOND
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.sim.workloads.ordinary_keys import Workload

HOT_KEYS = b"hot0", b"hot1"
BURSTS, READS, WRITES = 2, 4, 5  # the calls are those of each caller in a burst


class HotKeys:
    def __init__(self, cluster: SimCluster, workload: Workload) -> None:
        self._cluster, self._workload, self._plan = cluster, workload, cluster.plan
        self.keys = list(HOT_KEYS) if self._plan.readers and self._plan.clients else []
        self._is_reading = False
        links = self._plan.link_quality
        self._put_s = (4 * (links.delay_us + links.tail_us) + self._plan.append_us) / SECOND

    def begin(self) -> list[Worker]:
        """Start the clients, and return them."""
        if not self.keys:
            return []
        plan, rng = self._plan, self._cluster.world.stream("hot keys")
        span_us = plan.operations * plan.think_us
        times_us = sorted(self._cluster.now_us + rng.randint(0, span_us) for _ in range(BURSTS))
        reader, writer = Worker(self._cluster, "hot reader"), Worker(self._cluster, "hot writer")
        reader.start(self._read(reader, times_us))
        writer.start(self._write(writer, times_us, reader))
        return [reader, writer]

    async def _read(self, worker: Worker, times_us: Sequence[int]) -> None:
        lags_s = self._cluster.network.lags_s
        for at_us in times_us:
            await worker.wait_until(at_us)
            lags_s[worker.name] = 2 * self._put_s  # so that a put can overtake a get in flight
            self._is_reading = True
            await asyncio.gather(*(self._keep_reading(worker) for _ in range(self._plan.readers)))
            lags_s[worker.name], self._is_reading = 0.0, False

    async def _keep_reading(self, worker: Worker) -> None:
        for _ in range(READS):
            if worker.rng.random() < 0.5:  # callers that go on at once stay in one batch
                await asyncio.sleep(2 * worker.rng.random() * self._put_s)
            if not await self._get(worker, self._key(worker)):
                return  # further time-outs would only prolong the run

    async def _get(self, worker: Worker, key: bytes) -> bool:
        await worker.get([read := Read(worker.name, key, self._plan.r, False, 0)])
        return read.outcome == OK

    async def _write(self, worker: Worker, times_us: Sequence[int], reader: Worker) -> None:
        for at_us in times_us:
            await worker.wait_until(at_us)
            for _ in range(WRITES):
                await asyncio.sleep(4 * worker.rng.random() * self._put_s)
                write = self._workload.write(worker, self._key(worker), b"", None)
                # With these, every later read must see it.
                w = max(self._plan.w, self._plan.n - self._plan.r + 1)
                await worker.put([write := replace(write, w=w, strict=True, ttl_ms=0)])
                if write.outcome != OK:
                    break
                if self._is_reading:  # this get must not join one in flight
                    worker.world.start(reader.process, self._get(reader, write.key))

    def _key(self, worker: Worker) -> bytes:
        return self.keys[worker.rng.random() < 0.25]
