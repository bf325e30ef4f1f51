"""Simulated clients of the deduplication API `first_seen`. checks.py verifies their results.

The clients retry failed calls. They also repeat some successful calls, as a rerun job would.
They use two deduplication sets: they repeatedly delete one, and in some runs corrupt the other.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace

from dynamo_ray.add_ons.first_seen.client import PreparedCall, digests_of
from dynamo_ray.add_ons.first_seen.logic.cache import LogCache
from dynamo_ray.add_ons.first_seen.logic.callers import CALL_BYTES, PROCESS_BYTES, caller
from dynamo_ray.add_ons.first_seen.logic.keys import ID_PREFIX, logs_of
from dynamo_ray.add_ons.first_seen.logic.messages import DAMAGED
from dynamo_ray.add_ons.first_seen.sim.checks import Batch, check_first_seen
from dynamo_ray.errors import DynamoError
from dynamo_ray.sim.checkers.ordinary_keys import Verdict
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.plan import Plan, draw_plan
from dynamo_ray.sim.virtual.world import World
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.sim.workloads.exact import ExactHistory

KEPT, FORGOTTEN = b"kept", b"forgotten"
PLAIN, NAMED, TASK = "plain", "with a call_id", "in a task"
BACK_OFF_S = 0.3
FINAL_TRIES = 5
FINAL_TIMEOUT_S = 10.0
FINAL_S = 600.0


class FirstSeenWorkload:
    def __init__(self, cluster: SimCluster, exact: ExactHistory) -> None:
        self._cluster, self._plan, self._exact = cluster, cluster.plan, exact
        self.clients: list[Worker] = []
        self.batches: list[Batch] = []
        self._ways: dict[Batch, str] = {}
        self._attempts = 0
        self._is_damaged = False
        self._reports: list[str] = []

    def begin(self) -> None:
        for i in range(self._plan.first_seen_clients):
            worker = Worker(self._cluster, f"seen{i + 1}")
            worker.is_embedded = i < self._plan.embedded
            self.clients.append(worker)
            worker.start(self._run(worker))

    def final_check(self) -> None:
        """Retry unanswered calls, then add every key to the deduplication set once more.

        If the set has lost a key, it reports that key as new a second time, which fails the checks.
        Caches are cleared before this last step, so that the answers come from storage.
        """
        if not self.clients or self._has_lost_data:
            return
        for worker in self.clients:
            self._finish(worker, [one for one in self.batches if one.client == worker.name])
        self._drop_caches()
        named = sorted({key for batch in self.batches for key in batch.keys})
        self._finish(self.clients[-1], [self._batch(self.clients[-1], [*named, -1], NAMED)])

    def verdicts(self) -> tuple[Verdict, ...]:
        if not self.clients or self._has_lost_data:
            return ()
        return check_first_seen(self.batches, self._reports, self._is_damaged)

    @property
    def _has_lost_data(self) -> bool:
        """True if the faults destroyed a majority of the replicas of some linearizable key."""
        return bool(self._exact.lost) or not self._exact.must_hold

    def _finish(self, worker: Worker, batches: list[Batch]) -> None:
        async def repeat() -> None:
            for batch in batches:
                for _ in range(FINAL_TRIES):
                    if not batch.answers:
                        await self._call(worker, batch, FINAL_TIMEOUT_S)

        task = self._cluster.world.start(worker.process, repeat())
        if self._cluster.run(FINAL_S, task.done):
            task.result()

    async def _run(self, worker: Worker) -> None:
        rng, plan = worker.rng, self._plan
        damage_at = rng.randrange(plan.operations) if plan.first_seen_damage else None
        for step in range(plan.operations):
            await worker.think()
            if step == damage_at and worker is self.clients[0]:
                with suppress(DynamoError):
                    await self._damage(worker)
            if rng.random() < 0.25:
                await self._use_and_forget(worker)
                continue
            newest = 2 * len(self.batches)  # so that many keys are new, and contested
            keys = [max(0, newest + rng.randint(-8, 4)) for _ in range(rng.choice((1, 3, 30)))]
            batch = self._batch(worker, keys, rng.choice((PLAIN, NAMED, TASK)))
            await self._call(worker, batch, worker.timeout_s)
            if not batch.answers:
                await self._call(worker, batch, worker.timeout_s)
            elif self._ways[batch] != PLAIN and rng.random() < 0.4:
                await worker.think()
                await self._call(worker, batch, worker.timeout_s)

    def _batch(self, worker: Worker, keys: list[int], way: str) -> Batch:
        # The client takes a call for the repetition of any failed one with the same keys.
        batch = Batch(worker.name, [*keys, -2 - len(self.batches)], worker.now_us)
        self.batches.append(batch)
        self._ways[batch] = way
        return batch

    async def _call(self, worker: Worker, batch: Batch, timeout_s: float) -> None:
        exact, way, id_ = worker.client.exact, self._ways[batch], b"%d" % batch.keys[-1]
        try:
            if way == TASK:
                self._attempts += 1
                who = caller(id_, self._attempts, bytes(PROCESS_BYTES), bytes(CALL_BYTES))
                call = PreparedCall(KEPT, digests_of(batch.keys), who, self._attempts)
                flags = await exact._first_seen(call, timeout_s)
            else:
                call_id = id_ if way == NAMED else None
                flags = await exact.first_seen(
                    batch.keys, name=KEPT, call_id=call_id, timeout_s=timeout_s
                )
        except DynamoError as error:
            if DAMAGED.text in str(error) and not self._is_damaged:
                self._reports.append(f"{batch} was told that the set is damaged")
            await asyncio.sleep(BACK_OFF_S)  # or one outage would use up all calls
        else:
            batch.answers.append(flags)
            batch.answered = batch.answered or worker.now_us

    async def _use_and_forget(self, worker: Worker) -> None:
        exact, timeout_s = worker.client.exact, worker.timeout_s
        try:
            await exact.first_seen([worker.now_us], name=FORGOTTEN, timeout_s=timeout_s)
            if worker.rng.random() < 0.5:
                await exact.forget_seen(FORGOTTEN, timeout_s=timeout_s)
        except DynamoError as error:
            if DAMAGED.text in str(error):
                self._reports.append(f"{worker.name} took forgetting for damage")

    async def _damage(self, worker: Worker) -> None:
        exact, rng = worker.client.exact, worker.rng
        log = [key async for key in exact.keys(logs_of(KEPT))]
        key = rng.choice([ID_PREFIX + KEPT, *log, *log[-2:] * 2])
        if value := (await exact.get(key)).value:
            self._is_damaged = True
            garbled = value[:-1] + bytes([value[-1] ^ 1])
            await (exact.delete(key) if rng.random() < 0.6 else exact.put(key, garbled))
            if rng.random() < 0.5:
                self._drop_caches()

    def _drop_caches(self) -> None:
        cluster = self._cluster
        for server in (*(host.server for host in cluster.coordinators), *cluster.embedded):
            if server is not None:
                server.add_ons.first_seen.cache = LogCache(cluster.settings.limits.value_bytes)


def draw_first_seen_plan(world: World) -> Plan:
    """Choose random parameters for a simulation that tests `first_seen` deduplication."""
    plan, rng = draw_plan(world), world.stream("first seen")
    return replace(
        plan,
        clients=0,
        exact_clients=1,  # which also enables the faults and final checks of exact keys
        redis_clients=0,
        prefix_clients=0,
        first_seen_clients=rng.randint(2, 4),
        first_seen_damage=rng.random() < 0.2,
        operations=min(plan.operations, 8),
    )
