"""A simulated run in which clients also wait for changes of linearizable keys, and renew TTLs.

A completed wait counts as a get in the key's history, which must be linearizable. After the faults
end, the run checks that no client missed a change, that waiting on an unchanged key causes no
requests, and that a write, an expiry and a delete each wake all waiting clients promptly.
"""

import asyncio
from dataclasses import dataclass, replace
from traceback import format_exception

from dynamo_ray.core.messages.exact import OPERATIONS, Kind, Outcome
from dynamo_ray.errors import DynamoError
from dynamo_ray.sim.checkers.ordinary_keys import Verdict
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.plan import Plan, draw_plan
from dynamo_ray.sim.run import Result, Run
from dynamo_ray.sim.virtual.times import SECOND
from dynamo_ray.sim.virtual.world import World
from dynamo_ray.sim.workloads.exact import ExactCall, ExactWorker, ExactWorkload

WAITERS = 2  # processes, each of which waits for every key
RECOVERY_S = 6.0  # a poll's time-out, the longest pause, and the longest lifetime
IDLE_S = 3.0
PROMPT_S = 0.5
LEASE_MS = 1000
FAST_CALL_S, FAST_SYNC_S = 0.0005, 0.005


@dataclass(slots=True)
class OpenWait:
    client: str
    key: bytes
    after: int = 0
    latest: int = 0
    """The last version with a value that a wait returned. It may have expired since."""

    def has_missed(self, version: int) -> bool:
        return version > self.after or (self.after > 0 and not version)


class WaitingWorkload(ExactWorkload):
    def __init__(self, cluster: SimCluster) -> None:
        super().__init__(cluster)
        self.waiters: list[ExactWorker] = []
        self._waits: list[OpenWait] = []
        self._problems: list[str] = []
        self._may_time_out = True

    def begin(self) -> None:
        super().begin()
        for i in range(WAITERS):
            worker = ExactWorker(self._cluster, f"waiter{i + 1}", self.history)
            worker.is_embedded = i < self.plan.embedded
            self.waiters.append(worker)
            worker.start(self._follow_all(worker))

    def _operation(self, worker: ExactWorker, key: bytes, kind: Kind) -> ExactCall:
        if kind is not Kind.RENEW:
            return super()._operation(worker, key, kind)
        known = self._known.get((worker.name, key)) if worker.rng.random() < 0.5 else None
        value = b"%d" % worker.rng.randint(1, 9) if OPERATIONS[kind].takes_value else None
        ttl_ms = worker.rng.randint(1, 2000) if OPERATIONS[kind].needs_ttl else 0
        return ExactCall(worker.name, key, kind, value, known or None, ttl_ms)

    def _write_kinds(self) -> tuple[Kind, ...]:
        return *super()._write_kinds(), Kind.RENEW

    async def _follow_all(self, worker: ExactWorker) -> None:
        await asyncio.gather(*[self._follow(worker, key) for key in self.keys])

    async def _follow(self, worker: ExactWorker, key: bytes) -> None:
        wait = OpenWait(worker.name, key)
        self._waits.append(wait)
        while True:
            is_limited = self._may_time_out and worker.rng.random() < 0.3
            timeout_s = worker.rng.uniform(0.01, 1.0) if is_limited else None
            one = ExactCall(worker.name, key, Kind.GET, called=worker.now_us)
            try:
                found = await worker.client.exact.wait(key, after=wait.after, timeout_s=timeout_s)
            except DynamoError as error:
                if timeout_s is None and error.retryable:
                    self._problems.append(f"{wait} has no time-out, but raised {error!r}")
                await asyncio.sleep(0.1)
                continue
            one.answered, one.end = worker.now_us, Outcome.DONE
            one.version, one.shown = found.version, found.value
            worker.exact.of.setdefault(key, []).append(one)
            if not wait.has_missed(found.version):
                self._problems.append(f"{wait} returned the version {found.version}")
            wait.after, wait.latest = found.version, found.version or wait.latest

    def verdicts(self) -> tuple[Verdict, ...]:
        return *super().verdicts(), Verdict("waits", tuple(self._problems))

    def final_check(self) -> None:
        cluster = self._cluster
        self._may_time_out = False
        if self._wait_for(cluster.has_votes) and not cluster.lost_votes():
            if self.plan.real_storage:
                self._speed_up_disks()
            cluster.world.run(RECOVERY_S)
            self._check_idle()
            driver = ExactWorker(cluster, "waker", self.history)
            driver.timeout_s, driver.repeats = 1.5, 4
            driver.start(self._wake(driver))
            if not self._wait_for(lambda: not driver.is_busy):
                self._problems.append("the final writes did not finish in time")
            self.waiters.append(driver)
        for worker in self.waiters:
            if (error := worker.error()) is not None:
                self._problems.append(f"{worker.name}: {''.join(format_exception(error))}")
            # If the loss of votes is accepted next, later results are not linearizable.
            worker.exact = type(self.history)()
        super().final_check()

    def _speed_up_disks(self) -> None:
        # A slow disk needs longer for a snapshot than these runs leave between two. Each vote then
        # waits for several fsyncs, so that a plain get can take longer than PROMPT_S.
        for computer in self._cluster.computers.values():
            computer.call_s = min(computer.call_s, FAST_CALL_S)
            computer.sync_s = min(computer.sync_s, FAST_SYNC_S)

    def _check_idle(self) -> None:
        cluster = self._cluster
        servers = [host.server for host in cluster.coordinators if host.server is not None]
        servers += cluster.embedded
        before = sum(server.requests for server in servers)
        cluster.world.run(IDLE_S)
        count = sum(server.requests for server in servers) - before
        if count:
            self._problems.append(f"idle waits caused {count} requests in {IDLE_S:g} s")

    async def _wake(self, driver: ExactWorker) -> None:
        """Check that clients waiting on a key are up to date and get woken by each kind of change.

        `driver` is the client that makes the changes: a put, a delete, and a put that expires.
        """
        steps = (Kind.GET, None, 0), (Kind.PUT, b"1", 0), (Kind.DELETE, None, 0)
        calls: list[ExactCall] = []
        for kind, value, ttl_ms in (*steps, (Kind.PUT, b"2", LEASE_MS)):
            calls = [ExactCall(driver.name, key, kind, value, None, ttl_ms) for key in self.keys]
            await driver.operate(calls)
            await asyncio.sleep(PROMPT_S)
            for one in [one for one in calls if one.is_done]:
                self._check_woken(one.key, 0 if kind is Kind.DELETE else one.version or 0)
        await asyncio.sleep(1.03 * LEASE_MS / 1000)
        for one in [one for one in calls if one.is_done]:
            self._check_woken(one.key, 0)

    def _check_woken(self, key: bytes, version: int) -> None:
        for wait in self._waits:
            has_seen = 0 < version == wait.latest
            if wait.key == key and wait.has_missed(version) and not has_seen:
                at_s = self._cluster.now_us / SECOND
                self._problems.append(f"at {at_s:.3f} s, {wait} has missed the version {version}")


class WaitingRun(Run):
    exact_workload = WaitingWorkload


def waiting_plan(seed: int) -> Plan:
    """Return random parameters for a run in which clients wait for changes of linearizable keys."""
    world = World(seed)
    plan, rng = draw_plan(world), world.stream("waits")
    return replace(
        plan,
        clients=1,
        sessions=0,
        batch_keys=0,
        slow_return=False,
        late_links=0,
        prefix_clients=0,
        redis_clients=0,
        exact_clients=rng.randint(1, 2),
        exact_keys=rng.choice((1, 3, 6)),
        exact_ttl_share=rng.choice((0.0, 0.3)),
        embedded=min(1, plan.embedded),
    )


def run_waiting(seed: int, plan: Plan | None = None) -> Result:
    with WaitingRun(seed, plan or waiting_plan(seed)) as run:
        run.begin()
        run.work()
        run.heal()
        return run.result()
