"""Simulates many short faults on one cluster, each aimed at calls that are under way.

Other runs spend most of their time on starting, idling and settling. Here a fault follows as soon
as the last one is over, and the checkers in sim/black_box/ and checkers/mints.py judge the calls.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.sim.black_box.calls import Calls
from dynamo_ray.sim.checkers.history import UNRECORDED
from dynamo_ray.sim.faults.aimed import AimedFaults
from dynamo_ray.sim.plan import LOGGED, Plan, with_shipped_settings
from dynamo_ray.sim.run import SETTLE_S_MAX, Result, Run
from dynamo_ray.sim.virtual.network import LinkQuality
from dynamo_ray.sim.virtual.world import World
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.sim.workloads.recorded_calls import RecordedCalls
from dynamo_ray.sim.workloads.write_pairs import WritePair

FAULT_COUNT = 100
STEP_S_MAX = 60.0
RESTS_S = 0.01, 0.01, 0.05, 0.1
Step = Callable[[AsyncClient, str], Coroutine[Any, Any, None]]


class DenseRun(Run):
    def __init__(self, seed: int, plan: Plan) -> None:
        super().__init__(seed, plan, ())
        self._rng = self.world.stream("dense")
        self._recorded = RecordedCalls(lambda: self.cluster.now_us, plan.r, plan.w)
        self._written: list[bytes] = []
        self._steps: list[asyncio.Task[None]] = []

    def work(self) -> None:
        for number in range(3):
            self.clients.append(worker := Worker(self.cluster, f"app{number + 1}"))
            worker.is_embedded = number < self.plan.embedded
            self.world.call(worker.process, worker.connect())
        processes = [one.process for one in self.clients]
        faults = AimedFaults(self.cluster, processes, self.world.stream("aimed faults"))
        self.nemesis.injected = faults.injected
        while len(faults.injected) < self.plan.fault_count:
            self._one_fault(faults)

    def _one_fault(self, faults: AimedFaults) -> None:
        rng, cluster = self._rng, self.cluster
        pairs = {one: self._new_pair() for one in rng.sample(self.clients, rng.randint(1, 3))}
        for worker, pair in pairs.items():
            self._start(worker, pair.prepare)
        self._finish_steps()
        began = self.world.now
        faults.aim()
        for worker, pair in pairs.items():
            self._start(worker, partial(self._write_twice, pair))
        self._finish_steps()
        faults.miss()
        if faults.ends_at < began:
            return  # no such message was sent
        self.world.run(max(0.0, faults.ends_at - self.world.now) + rng.choice(RESTS_S))
        members = cluster.members.values()
        if not cluster.run(SETTLE_S_MAX, lambda: all(one.is_serving for one in members)):
            raise TimeoutError("a simulated member did not restart after a short fault")

    def _new_pair(self) -> WritePair:
        pair = WritePair(self._recorded, self._rng, b"%b%d" % (UNRECORDED, len(self._written)))
        self._written += pair.keys
        return pair

    async def _write_twice(self, pair: WritePair, client: AsyncClient, who: str) -> None:
        await pair.first(client, who)
        # Another client is likely to use other connections, on which its write can overtake.
        self._start(self._rng.choice(self.clients), pair.later)

    def _start(self, worker: Worker, step: Step) -> None:
        self._steps.append(self.world.start(worker.process, step(worker.client, worker.name)))

    def _finish_steps(self) -> None:
        while self._steps:
            if not self.world.run(STEP_S_MAX, (step := self._steps.pop()).done):
                raise TimeoutError("a simulated call hangs after a short fault")
            step.result()

    def heal(self) -> None:
        if not self._end_faults(self.plan.suspect_s):
            self._violation("error", "the cluster is not idle although all faults have ended")
        read = partial(self._recorded.read, keys=self._written, r=self.plan.n)
        # The first read brings the duplicates of resent puts together.
        for is_final in False, True:
            self._start(self.clients[-1], partial(read, is_final=is_final))
            self._finish_steps()
            self.world.run(0.2)

    def calls(self) -> Calls:
        return self._recorded.calls


def dense_plan(seed: int) -> Plan:
    """Return random parameters with the quorums and timings that ship."""
    rng = World(seed).stream("dense plan")
    native = rng.random() < 0.7
    plan = Plan(
        coordinators=rng.choice((2, 3, 3)),
        durability=rng.choice(LOGGED),
        keys=0,
        clients=0,
        embedded=rng.choice((0, 0, 0, 1, 2)),
        spread=rng.random() < 0.5,
        fault_count=FAULT_COUNT,
        link_quality=LinkQuality(100, 50, kept_by_cut=rng.choice((0.8, 1.0, 1.0))),
        skew_ms=rng.choice((0, 50)),
        append_us=50,
        sync_us=500,
        native=native,
        inline_serving=native and rng.random() < 0.7,
    )
    return replace(with_shipped_settings(plan), nodes=rng.choice((3, 4, 4, 5)))


def run_dense(seed: int, **changes: Any) -> Result:
    """Simulate one seed with short faults. `changes` overrides the plan's fields."""
    with DenseRun(seed, replace(dense_plan(seed), **changes)) as run:
        run.begin()
        run.work()
        run.heal()
        return run.result()
