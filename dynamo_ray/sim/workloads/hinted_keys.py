"""Writes the keys of one partition in step with the faults of faults/hints.py."""

from dataclasses import replace
from itertools import count, islice

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.faults.hints import END_US, HINTED_KEY, PUT_US, REPLACE_US
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.sim.workloads.ordinary_keys import Workload

KEYS = 4


class HintedKeys:
    def __init__(self, cluster: SimCluster, workload: Workload) -> None:
        self._cluster, self._workload, self._plan = cluster, workload, cluster.plan
        self.keys: list[bytes] = []
        if self._plan.undelivered_hints and self._plan.clients:
            q, names = self._plan.partitions, (b"hinted%d" % i for i in count())
            alike = (key for key in names if partition_of(key, q) == partition_of(HINTED_KEY, q))
            self.keys += islice(alike, KEYS)

    def begin(self) -> list[Worker]:
        """Start the client, if the plan has one, and return it."""
        if not self.keys:
            return []
        worker = Worker(self._cluster, "hinted writer")
        worker.start(self._run(worker, self._cluster.now_us))
        return [worker]

    async def _run(self, worker: Worker, began_us: int) -> None:
        await worker.wait_until(began_us + PUT_US)
        await self._put(worker, [b""] * KEYS, self._plan.w, strict=False)
        await worker.wait_until(began_us + REPLACE_US)
        # The overwritten key keeps an entry in its clock, which must wait for the hint too.
        await self._put(worker, [b"", *[None] * (KEYS - 1)], self._plan.n, strict=True)
        await worker.wait_until(began_us + END_US)  # all faults end with the last client

    async def _put(self, worker: Worker, values: list[bytes | None], w: int, strict: bool) -> None:
        rows = zip(self.keys, values, strict=True)
        writes = (self._workload.write(worker, key, value, None) for key, value in rows)
        await worker.put([replace(write, w=w, strict=strict, ttl_ms=0) for write in writes])
