"""Simulates minutes of use, in which tombstones leave and backups are made and restored.

Programs use the public client, and only the checkers in sim/black_box/ judge them. The faults come
one after another, and are long enough for keys to be removed meanwhile.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import product
from tempfile import TemporaryDirectory
from traceback import format_exception
from typing import Any

from dynamo_ray.admin import backup
from dynamo_ray.admin.restore import ClusterInternals, restore
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.errors import DynamoError
from dynamo_ray.sim.black_box.calls import Calls
from dynamo_ray.sim.checkers.ordinary_keys import Verdict
from dynamo_ray.sim.faults.nemesis import inject
from dynamo_ray.sim.faults.old_disk import VolumeSnapshot
from dynamo_ray.sim.faults.schedule import CLOCK_ERRORS_S, Fault, draw_sides
from dynamo_ray.sim.hosts import NodeHost
from dynamo_ray.sim.plan import LOGGED, Plan, has_shipped_settings, with_shipped_settings
from dynamo_ray.sim.run import Result, Run
from dynamo_ray.sim.virtual.network import LinkQuality
from dynamo_ray.sim.virtual.times import SECOND
from dynamo_ray.sim.virtual.world import World
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.sim.workloads.programs import Programs
from dynamo_ray.wire.keys import client_credentials, client_token

SPAN_S = 120.0
SETTLE_S = 90.0
BUSY_S = 0.7  # programs hurry for this long after each change, because most bugs show then
HARMLESS = "crash", "pause", "split", "stop", "reset", "full", "stall"
OF_CLOCKS = "clock", "freeze", "sleep"
# These may cost a node its data, so they wait until the cluster is healthy.
LOSSES = "power", "wipe", "replace", "oust", "old disk"
KINDS = (*HARMLESS, *OF_CLOCKS, *LOSSES, "join", "leave", "late", "sides", "blackout", "restore")
# recovery.md: a copy from a node's last two seconds is not recognised.
SNAPSHOT_AGE_S = 5.0


class LongRun(Run):
    """A run whose faults are drawn from `kinds`, until `span_s` virtual seconds have passed."""

    def __init__(self, seed: int, plan: Plan, span_s: float, kinds: Sequence[str]) -> None:
        super().__init__(seed, plan, ())
        self._span_s, self._kinds = span_s, kinds
        self._rng = self.world.stream("long faults")
        self._busy_until = 0.0
        self._backups: list[str] = []
        self._snapshots: dict[NodeHost, tuple[float, VolumeSnapshot]] = {}
        self._tasks: list[asyncio.Task[Any]] = []
        self.programs = Programs(
            lambda: self.cluster.now_us, self._think, self.world.stream("programs")
        )
        if plan.is_shipped:
            self.programs.sloppy_share = 0.8

    def work(self) -> None:
        self._folder = self.enter_context(TemporaryDirectory())
        self._operator = self._connected("operator")
        self.programs.add_keys("k", 16)
        for number in range(2):
            self.clients.append(self._connected(f"client{number + 1}", number < self.plan.embedded))
            self._start_programs(self.clients[-1])
        while self.world.now < self._span_s:
            self._note_health()
            self._one_fault(self._rng.choice(self._kinds))
            self._wait(self._rng.choice((0.5, 2, 10)))

    def heal(self) -> None:
        self.nemesis.end()
        cluster = self.cluster
        if not cluster.run(SETTLE_S, lambda: self._is_healthy() and cluster.is_connected()):
            self._violation("error", "the cluster is not healthy although all faults have ended")
        self.programs.is_over = True
        cluster.run(SETTLE_S, lambda: all(task.done() for task in self._tasks))
        cluster.run(SETTLE_S, self._is_healthy)
        self._run(lambda client: self.programs.finish(client, "operator"))
        for task in self._tasks:
            if not task.done():
                self._violation("error", "a program hangs although all faults have ended")
            elif error := task.exception():
                self._violation("error", "".join(format_exception(error)))

    def calls(self) -> Calls:
        return self.programs.calls

    def inner_verdicts(self) -> tuple[Verdict, ...]:
        # The other checkers must know the id of every put, which the public client keeps to itself.
        errors = [one.text for one in self.history.violations if one.rule in ("error", "start")]
        return (Verdict("no_breach", tuple(errors)),)

    def _connected(self, name: str, is_embedded: bool = False) -> Worker:
        worker = Worker(self.cluster, name)
        worker.is_embedded = is_embedded
        self.world.call(worker.process, worker.connect())
        return worker

    def _start_programs(self, worker: Worker) -> None:
        programs, client, who = self.programs, worker.client, worker.name
        for program in (
            programs.overwrite(client, who, (None, None, 3, 20)),
            programs.update(client, who, (None, None, 3, 60)),
            programs.share(client, who, b"set"),
            programs.share(client, who, b"expiring set", 8),
            programs.compete(client, who, b"lock", 6),
        ):
            self._tasks.append(self.world.start(worker.process, program))

    async def _think(self) -> None:
        rng = self.world.stream("programs")
        until = self.world.now + rng.choice((1, 5, 25)) * rng.random()
        await asyncio.sleep(0.2 * rng.random())
        while self._busy_until < self.world.now < until and not self.programs.is_over:
            await asyncio.sleep(0.2)

    def _wait(self, for_s: float) -> None:
        self._busy_until = self.world.now + BUSY_S
        self.world.run(for_s)

    def _run(self, action: Callable[[AsyncClient], Awaitable[Any]]) -> Any:
        async def run() -> Any:
            return await action(self._operator.client)

        return self.world.call(self._operator.process, run(), 600)

    def _is_healthy(self) -> bool:
        cluster = self.cluster
        is_whole = not any(node.is_zombie and not node.ended for node in cluster.nodes)
        return is_whole and cluster.is_quiet() and cluster.has_votes() and not cluster.lost_votes()

    def _note_health(self) -> None:
        """If the cluster is healthy, close the time of its last losses, and snapshot its disks."""
        if not self._is_healthy():
            return
        for loss in self.cluster.limits.losses:
            loss.healed = min(loss.healed, self.cluster.now_us)
        for node in self.cluster.nodes:
            if node.is_active and node not in self._snapshots:
                self._snapshots[node] = self.world.now, VolumeSnapshot(node)

    def _one_fault(self, kind: str) -> None:
        cluster, rng = self.cluster, self._rng
        if kind in LOSSES:
            if not cluster.run(10, self._is_healthy):
                return
            self._note_health()
        node = rng.choice([one for one in cluster.nodes if one.is_active])
        for_s = rng.choice((0.5, 3, 12, 25))
        fault = Fault(kind, node.name, for_us=int(for_s * SECOND))
        if kind == "clock":
            fault = replace(fault, other=str(rng.choice(CLOCK_ERRORS_S)))
        self.nemesis.injected.append((cluster.now_us, fault))
        if kind == "restore":
            self._back_up_or_restore()
        elif kind == "old disk":
            self._restore_disk(node)
        elif kind == "blackout":
            self._during([Fault("power", one.name) for one in cluster.nodes if one.is_active], 0.5)
        elif kind == "late":
            self._delay_links(node)
        elif kind == "sides":
            self._during([draw_sides(self.plan, rng, 0, fault.for_us)], for_s)
        elif kind == "oust":
            self._oust(node, for_s + 10)
        elif kind in OF_CLOCKS:
            self._upset_clocks(fault, node)
        else:
            self._during([fault], for_s)

    def _during(self, faults: Sequence[Fault], for_s: float) -> None:
        undos = [inject(self.cluster, fault) for fault in faults]
        self._wait(for_s)
        for undo in filter(None, undos):
            undo()

    def _upset_clocks(self, fault: Fault, node: NodeHost) -> None:
        """Inject a fault of clocks into a node. A program shares a wrong clock, but runs on."""
        program = self.clients[0].process
        skew_s = program.wall_offset_s
        program.wall_offset_s += float(fault.other or 0)
        self._during([fault], fault.for_us / SECOND)
        program.wall_offset_s = skew_s
        if self._rng.random() < 0.5:  # Ray may have given the machine up
            self._wait(self._rng.random())
            self._during([Fault("crash", node.name)], 0.2)
        self._wait(4)  # its clock is set right before another goes wrong

    def _delay_links(self, node: NodeHost) -> None:
        """Make one coordinator's messages to a node just late enough for puts to be hedged."""
        for _ in range(40):
            self._during([Fault("cut", "c1", other=node.name)], self._rng.uniform(0.008, 0.05))
            self.world.run(0.02)

    def _oust(self, node: NodeHost, for_s: float) -> None:
        """Replace a node whose machine is cut off with a coordinator. Programs reach both sides."""
        cluster, side = self.cluster, (node.name, "c1")
        others = [one.name for one in cluster.directory.values() if one is not node] + ["c2"]
        pairs = [pair for a, b in product(side, others) for pair in ((a, b), (b, a))]
        for pair in pairs:
            cluster.network.cut(*pair)
        self._wait(2)
        self._during([Fault("oust", node.name)], for_s)
        for pair in pairs:
            cluster.network.heal(*pair)

    def _restore_disk(self, node: NodeHost) -> None:
        taken_s, snapshot = self._snapshots.pop(node)
        self.world.run(max(0.0, taken_s + SNAPSHOT_AGE_S - self.world.now))
        snapshot.restore()
        node.start_later()

    def _back_up_or_restore(self) -> None:
        cluster = self.cluster
        self._busy_until = self.world.now + BUSY_S
        with suppress(DynamoError):  # too few nodes may have answered
            if self._backups and self._rng.random() < 0.7:
                inside = ClusterInternals(cluster.config, cluster.view(), [cluster.secret])
                opened = backup.opened(self._rng.choice(self._backups))
                self._run(lambda _: restore(inside, *opened, _ignore))
            else:
                token, folder = client_credentials(client_token(cluster.secret)), self._folder
                made = self._run(
                    lambda one: backup.create(one.session, token, folder, "0", _ignore)
                )
                self._backups.append(f"{folder}/{made.name}")


def _ignore(*_: object) -> None:
    """Ignore a report of progress."""


def long_plan(seed: int) -> tuple[Plan, tuple[str, ...]]:
    """Return random parameters with the default quorums, and the kinds of faults to draw from."""
    rng = World(seed).stream("long")
    native = rng.random() < 0.75
    plan = Plan(
        nodes=rng.choice((3, 3, 4, 5)),
        newcomers=3,
        partitions=2,
        durability=rng.choice(LOGGED),
        keys=0,
        clients=0,
        embedded=int(rng.random() < 0.25),
        link_quality=LinkQuality(delay_us=100, tail_us=50, kept_by_cut=rng.choice((0.5, 1.0))),
        skew_ms=rng.choice((0, 200)),
        sync_us=500,
        short_segments=True,
        native=native,
        inline_serving=native,
        # With these, a tombstone leaves after about 8 s, and an idle second is cheap.
        timeout_ms=500,
        timeout_max_s=0.5,
        linger_s=0.5,
        heartbeat_s=0.4,
        suspect_s=1.2,
        tick_s=0.3,
    )
    if has_shipped_settings(seed):
        plan = with_shipped_settings(plan)
    kinds = [kind for kind in KINDS if kind != "blackout" or plan.durability == "synced"]
    return plan, (*rng.sample(kinds, 6), "restore", "restore")


def run_long(seed: int, span_s: float = SPAN_S, kinds: Sequence[str] = ()) -> Result:
    plan, drawn = long_plan(seed)
    with LongRun(seed, plan, span_s, kinds or drawn) as run:
        run.begin()
        run.work()
        run.heal()
        return run.result()
