"""Simulates a cluster that serves only linearizable ("exact") keys, using the C extension.

Runs are short, to allow many seeds. The clients send their operations at almost the same moments,
to provoke conflicts. They move from one group of keys to the next, and return to a group while its
garbage is being collected.
"""

import asyncio
from collections import Counter
from dataclasses import replace
from typing import Any, Self

from dynamo_ray.core.exact.ballots import split_register
from dynamo_ray.core.exact.content import decode_content, expired, has_value
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.exact.registers import Registers, Updates
from dynamo_ray.core.messages.exact import Kind
from dynamo_ray.native.bulk_rules import CompiledBulkRules
from dynamo_ray.sim.run import Result, Run
from dynamo_ray.sim.virtual.patching import Patches
from dynamo_ray.sim.virtual.world import World
from dynamo_ray.sim.workloads.exact import ExactWorker, ExactWorkload
from dynamo_ray.sim.workloads.exact_plan import draw_exact_faults, draw_exact_plan

GROUP_KEYS, GROUP_S = 4, 0.3  # how many keys the clients use at a time, and for how long
KINDS = (*[Kind.PUT] * 4, *[Kind.GET, Kind.ADD, Kind.DELETE] * 2)
JITTERS_S = 0.0, 0.003, 0.03


class ContendedWorkload(ExactWorkload):
    max_ttl_ms = 250

    async def _run(self, worker: ExactWorker) -> None:
        rng, world, calls = worker.rng, worker.world, []
        for _ in range(self.plan.operations):
            jitter_s = rng.random() * rng.choice(JITTERS_S)
            await asyncio.sleep(worker.think_s - (world.now + 1e-6) % worker.think_s + jitter_s)
            first = int(world.now / GROUP_S) * GROUP_KEYS % len(self.keys)
            group = self.keys[first : first + GROUP_KEYS]
            keys = [group[0] if rng.random() < 0.6 else rng.choice(self.keys)]
            if rng.random() < self.plan.many_share:
                keys = rng.sample(group, min(len(group), rng.randint(2, GROUP_KEYS)))
            # The client does not wait, so that a fault neither stops the load nor prolongs the run.
            calls.append(asyncio.create_task(self._call(worker, keys, rng.choice(KINDS))))
        await asyncio.gather(*calls)

    async def _probe_keys(self, reader: ExactWorker) -> None:
        await asyncio.gather(*[self._probe(reader, key) for key in self.keys])


class ExactRun(Run):
    """A simulation run in which clients use only linearizable ("exact") keys.

    It also counts expired values, purged tombstones, and Paxos rounds that the C extension handled.
    """

    exact_workload = ContendedWorkload

    def __enter__(self) -> Self:
        super().__enter__()
        self._counts = Counter[str]()
        patches = self.enter_context(Patches())
        patches.wrap(CompiledBulkRules, "propose")(self._count_round)
        patches.wrap(Registers, "apply")(self._count_garbage)
        return self

    def heal(self) -> None:
        self.history.has_settled = self._end_faults(self.plan.tick_s)
        self.exact.final_check()

    def result(self, ladder: bool = False) -> Result:
        result = super().result(ladder)
        return replace(result, exact=result.exact._replace(**self._counts))

    def _count_round(self, propose: Any, *args: Any) -> Any:
        proposals = propose(*args)
        self._counts["compiled_rounds"] += bool(proposals)
        return proposals

    def _count_garbage(self, apply: Any, registers: Registers, updates: Updates) -> Any:
        for partition, key, register, stored in zip(*updates, strict=True):
            if key == META_KEY or stored is None or not (before := split_register(stored)[2]):
                continue
            if register is None:
                # A node also drops the registers of a partition that it has transferred.
                owner = self.cluster.node(self.cluster.current_host().name).node.exact
                if owner is not None and owner.acceptor.votes_for(partition):
                    self._counts["removed"] += not has_value(before)
            elif has_value(before) and not has_value(after := split_register(register)[2]):
                self._counts["expired"] += after == expired(decode_content(before)).to_bytes()
        return apply(registers, updates)


def run_exact(seed: int, ladder: bool = True, **changes: Any) -> Result:
    """Run the simulation for one seed, using only linearizable ("exact") keys.

    `changes` overrides the randomly chosen parameters (the fields of Plan). With `ladder`, a failed
    run is repeated to draw a sequence diagram.
    """
    rng = World(seed).stream("exact only")
    plan = replace(draw_exact_plan(rng), **changes)
    return ExactRun.simulate(seed, plan, draw_exact_faults(plan, rng), ladder)
