"""Runs the programs with default options in a simulation, around the beginnings and ends of faults.

A steady load of large batches would cost too much, and most bugs show at those moments.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from dynamo_ray.sim.black_box.calls import Calls
from dynamo_ray.sim.checkers.history import UNRECORDED
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.virtual.times import MILLISECOND
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.sim.workloads.default_calls import DefaultCalls
from dynamo_ray.sim.workloads.recorded_calls import RecordedCalls

TTLS_S = 0.3, 1.0, 3600.0
FEW_KEYS = 16
LATER_US = 550 * MILLISECOND


class Applications:
    def __init__(self, cluster: SimCluster) -> None:
        self._cluster, self._plan = cluster, cluster.plan
        self._rng = cluster.world.stream("applications")
        self._recorded = RecordedCalls(lambda: cluster.now_us, self._plan.r, self._plan.w)
        self._programs = DefaultCalls(self._recorded, self._rng, UNRECORDED)
        self.clients: list[Worker] = []

    def begin(self, schedule: Sequence[Fault]) -> None:
        if not self._plan.batch_keys or not self._plan.clients:
            return
        faults = [one for one in schedule if one.after is None and one.kind != "backup"]
        steps = list(self._draw_steps(faults).items())
        self._rng.shuffle(steps)
        for i in range(2):
            self.clients.append(worker := Worker(self._cluster, f"app{i + 1}"))
            worker.is_embedded = i == 0 and self._plan.embedded > 0
            worker.start(self._run(worker, self._cluster.now_us, steps[i::2]))

    def _draw_steps(self, faults: Sequence[Fault]) -> dict[int, int]:
        """Return the size of the batch that begins at each time."""
        rng, most = self._rng, self._plan.batch_keys
        steps = {LATER_US: FEW_KEYS}
        for at_us, for_us in sorted({(one.at_us, one.for_us) for one in faults}):
            # Some calls are under way as the fault begins.
            first, last = at_us + rng.randint(-1000, 2000), at_us + for_us
            during = [first, at_us + rng.randint(0, min(for_us, LATER_US))]
            others = [last - for_us // 8, last + rng.randint(0, 50_000), last + LATER_US]
            is_long = for_us > LATER_US
            steps |= dict.fromkeys(during + others if is_long else [first, others[1]], FEW_KEYS)
            if for_us > self._plan.timeout_ms * MILLISECOND:
                steps |= {at: rng.randint(most // 2, most) for at in during}
            elif is_long:
                steps[rng.choice(during + others)] = rng.randint(most // 4, most // 2)
        return steps

    async def _run(self, worker: Worker, began: int, steps: Sequence[tuple[int, int]]) -> None:
        await asyncio.gather(*(self._step(worker, began + at, count) for at, count in steps))

    async def _step(self, worker: Worker, at_us: int, count: int) -> None:
        await worker.wait_until(at_us)
        programs, rng = self._programs, self._rng
        batch = partial(rng.choice((programs.load, programs.load, programs.serve)), count=count)
        session = partial(programs.keep_session, ttls_s=TTLS_S)
        # A small call could teach the cluster what a large one must find out by itself.
        for step in (batch, session) if count > FEW_KEYS else rng.sample((batch, session), 2):
            await step(worker.client, worker.name)

    def final_check(self) -> None:
        """Read every key from all owners. Call it on a settled cluster."""
        if self._programs.keys:
            reader = Worker(self._cluster, "app reader")
            self._cluster.world.call(reader.process, self._read_all(reader))

    async def _read_all(self, reader: Worker) -> None:
        await reader.connect()
        read = partial(self._recorded.read, reader.client, reader.name, r=self._plan.n)
        limits, puts = replace(self._cluster.limits), self._recorded.calls.puts
        if resent := sorted({put.key for put in puts if limits.may_be_resent(put)}):
            await read(resent)  # which brings their duplicates together
            await asyncio.sleep(0.1)
        await read(self._programs.keys, is_final=True)

    def add_calls_to(self, calls: Calls) -> None:
        calls.puts += self._recorded.calls.puts
        calls.gets += self._recorded.calls.gets
