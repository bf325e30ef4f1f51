"""Runs one deterministic, seeded simulation: a fault phase, a recovery phase, then the checkers.

In the fault phase, clients run their workloads while faults are injected. In the recovery
phase, all faults are undone, the cluster settles, and every key is read with R = N.
"""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from itertools import starmap
from traceback import format_exception
from typing import Any, Self

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.versions.self_contained import is_droppable
from dynamo_ray.sim.add_ons import NO_CALLS, PLANS, AddOns, SharedCounts
from dynamo_ray.sim.black_box.calls import Calls
from dynamo_ray.sim.black_box.promises import judge
from dynamo_ray.sim.checkers.history import OK, History, Read
from dynamo_ray.sim.checkers.observed import calls_in
from dynamo_ray.sim.checkers.ordinary_keys import Verdict, are_equal, check
from dynamo_ray.sim.checkers.prefix_checks import check_prefixes
from dynamo_ray.sim.checkers.witness import witness_of
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.faults.episodes import draw_episodes
from dynamo_ray.sim.faults.hints import HINTED_KEY, draw_undelivered_hints
from dynamo_ray.sim.faults.nemesis import Nemesis
from dynamo_ray.sim.faults.schedule import (
    Fault,
    draw_clocks_and_backups,
    draw_cut_off_oust,
    draw_exact_points,
    draw_late_links,
    draw_old_disks,
    draw_outages,
    draw_redis_faults,
    draw_rolling_restart,
    draw_schedule,
    draw_slow_mints,
    draw_slow_return,
    draw_stale_rings,
    draw_wrong_clocks,
)
from dynamo_ray.sim.ladder import draw_ladder
from dynamo_ray.sim.plan import Plan, draw_mixed_plan
from dynamo_ray.sim.virtual.times import SECOND
from dynamo_ray.sim.virtual.world import World
from dynamo_ray.sim.workloads.applications import Applications
from dynamo_ray.sim.workloads.backups import add_backups_to
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.sim.workloads.exact import NO_COUNTS, ExactCounts, ExactWorkload
from dynamo_ray.sim.workloads.hinted_keys import HintedKeys
from dynamo_ray.sim.workloads.hot_keys import HotKeys
from dynamo_ray.sim.workloads.ordinary_keys import Workload, draw_keys
from dynamo_ray.sim.workloads.prefixes import PrefixWorkload

FAULTS_S_MAX = 120.0
SETTLE_S_MAX = 30.0
ROLLING_S_MAX = 120.0
MIXED = "mixed"  # the workload with ordinary keys, exact keys, prefix queries and Redis clients


@dataclass(frozen=True, slots=True)
class Result:
    seed: int
    digest: str
    verdicts: tuple[Verdict, ...]
    ladder: str
    events: int
    virtual_seconds: float
    writes: int
    acknowledged: int
    faults: tuple[str, ...]
    plan: Plan
    exact: ExactCounts = NO_COUNTS
    shared: SharedCounts = NO_CALLS
    workload: str = MIXED
    resends: Mapping[str, int] = field(default_factory=dict, hash=False)
    """How often requests were sent again, for each way that the run reached (sim/resends.py)."""

    @property
    def ok(self) -> bool:
        return all(verdict.ok for verdict in self.verdicts)

    @property
    def wrong(self) -> list[str]:
        return [f"{one.checker}: {text}" for one in self.verdicts for text in one.evidence]

    def report(self) -> str:
        head = (
            f"seed {self.seed}: {'ok' if self.ok else 'FAILED'}, digest {self.digest}, "
            f"{self.events} events in {self.virtual_seconds:.1f} virtual seconds, "
            f"{len(self.faults)} faults, "
            f"{self.acknowledged} of {self.writes} writes acknowledged{self.exact}{self.shared}"
        )
        if self.ok:
            return head
        lines = [head, f"  {self.plan}"]
        lines += [f"  fault: {fault}" for fault in self.faults]
        lines += [f"  {text}" for text in self.wrong]
        if self.ladder:
            lines += ["", self.ladder]
        option = "" if self.workload == MIXED else f" --workload {self.workload}"
        lines += ["", f"repeat it with: dynamo-ray sim run --seed {self.seed}{option}"]
        return "\n".join(lines)


class Run(ExitStack):
    """A context manager for one simulated run, which tests can execute step by step."""

    exact_workload = ExactWorkload

    def __init__(
        self,
        seed: int,
        plan: Plan | None = None,
        schedule: Sequence[Fault] | None = None,
        trace: bool = False,
    ) -> None:
        super().__init__()
        self.seed, self.world = seed, World(seed)
        self.plan = plan = draw_mixed_plan(self.world) if plan is None else plan
        self.cluster = SimCluster(self.world, plan)
        if schedule is None:
            schedule = draw_schedule(plan, self.world.stream("crash"))
            schedule += draw_exact_points(plan, self.world.stream("exact tape"))
            schedule += draw_clocks_and_backups(plan, self.world.stream("garbage tape"))
            schedule += draw_outages(plan, self.world.stream("outage tape"))
            schedule += draw_rolling_restart(plan, self.world.stream("restart tape"))
            schedule += draw_redis_faults(plan, self.world.stream("redis tape"))
            schedule += draw_slow_mints(plan, self.world.stream("shared tape"))
            schedule += draw_cut_off_oust(plan, self.world.stream("oust tape"), schedule)
            schedule += draw_stale_rings(plan, self.world.stream("ring tape"), schedule)
            schedule += draw_old_disks(plan, self.world.stream("old disk tape"), schedule)
            schedule += draw_wrong_clocks(plan, self.world.stream("clock tape"), schedule)
            schedule += draw_late_links(plan, self.world.stream("late tape"))
            schedule += draw_slow_return(plan, self.world.stream("return tape"))
            schedule += draw_episodes(plan, self.world.stream("episode tape"))
            nodes = self.cluster.preference_list(HINTED_KEY)
            schedule += draw_undelivered_hints(plan, self.world.stream("hint tape"), nodes)
        self.schedule = tuple(schedule)
        self.keys = draw_keys(plan, self.world.stream("settings"))
        self.history: History = self.cluster.history
        if trace:
            self.cluster.trace = []
        self.workload = Workload(plan, self.keys)
        self.history.styles.update(self.workload.styles)
        self.exact = self.exact_workload(self.cluster)
        self.prefixes = PrefixWorkload(self.cluster, self.keys)
        self.applications = Applications(self.cluster)
        self.add_ons = AddOns(self.cluster, self.exact)
        self.keys = [*self.add_ons.ordinary_keys, *self.keys, *self.workload.session_keys]
        self._hot = HotKeys(self.cluster, self.workload)
        self._hinted = HintedKeys(self.cluster, self.workload)
        self.keys += self._hot.keys + self._hinted.keys
        self.clients: list[Worker] = []
        self.nemesis: Nemesis

    @classmethod
    def simulate(
        cls, seed: int, plan: Plan | None, schedule: Sequence[Fault] | None, ladder: bool
    ) -> Result:
        """Run all phases. With `ladder`, repeat a failed run to draw a sequence diagram."""

        def once(trace: bool) -> Result:
            with cls(seed, plan, schedule, trace) as run:
                run.begin()
                run.work()
                run.heal()
                return run.result(ladder=trace)

        result = once(False)
        return result if result.ok or not ladder else once(True)

    def __enter__(self) -> Self:
        self.enter_context(self.cluster.running())
        self.enter_context(self.add_ons.configured())
        return self

    def begin(self) -> None:
        self.cluster.start()
        self.nemesis = Nemesis(self.cluster, self.schedule)

    def work(self) -> None:
        for i in range(self.plan.clients):
            client = Worker(self.cluster, f"client{i + 1}")
            client.is_embedded = i < self.plan.embedded
            self.clients.append(client)
            client.start(self.workload.run(client))
        if self.workload.session_keys:
            self.clients.append(client := Worker(self.cluster, "sessions"))
            client.start(self.workload.run_sessions(client))
        self.clients += self._hot.begin() + self._hinted.begin()
        self.exact.begin()
        for add_on in self.add_ons.all:
            add_on.begin()
        self.prefixes.begin()
        self.applications.begin(self.schedule)
        clients = [*self.clients, *self.exact.clients, *self.prefixes.clients]
        clients += self.applications.clients
        clients += [one for add_on in self.add_ons.all for one in add_on.clients]
        limit_s = FAULTS_S_MAX + self.plan.work_us / SECOND
        if not self.cluster.run(limit_s, lambda: not any(one.is_busy for one in clients)):
            self._violation("calm", "a client did not finish its workload within the time limit")
        for client in clients:
            error = client.error()
            if error is not None:
                self._violation("error", f"{client.name}: {''.join(format_exception(error))}")

    def heal(self) -> None:
        """Run the recovery phase: undo all faults, let the cluster settle, and read every key."""
        run, cluster, plan = self.world.run, self.cluster, self.plan
        quiet = self._end_faults(plan.suspect_s + 4 * plan.tick_s)
        for add_on in self.add_ons.on_ordinary_keys:
            if add_on.clients:
                add_on.final_check()
                quiet = self._until_quiet() and quiet
        if plan.reaps:
            times = cluster.settings.times
            run(times.grace_s + times.max_message_lifetime_s + 1)
        if plan.repairs:
            cluster.run(SETTLE_S_MAX, self._is_converged)
            self.history.before_reads = self._unexpired()
        quiet = self._read_all("reader") and quiet
        # Read repair may have restored a tombstone or clock entry at one owner during its removal.
        if plan.repairs:
            cluster.run(SETTLE_S_MAX, self._is_converged)
        elif self.history.reaped and not self._is_converged():
            quiet = self._read_all("rereader") and quiet
        quiet = self._until_quiet() and quiet  # the last tick may have removed tombstones
        self.history.has_settled = quiet
        self._collect()
        self.exact.final_check()
        for add_on in self.add_ons.on_exact_keys:
            add_on.final_check()
        self.prefixes.final_check()
        # The reads above have brought the duplicates of resent puts together.
        self._read("last reader", is_final=True)
        self.applications.final_check()

    def _end_faults(self, pause_s: float) -> bool:
        """Undo all faults, wait at least `pause_s`, and return whether the cluster became idle."""
        run, cluster = self.world.run, self.cluster
        self.nemesis.end()
        delayed_until = cluster.network.last_arrival
        quiet = self._until_quiet()
        run(max(0.0, delayed_until - self.world.now))  # a delayed packet blocks its connection
        run(pause_s)
        cluster.run(SETTLE_S_MAX, cluster.is_connected)
        return self._until_quiet() and quiet

    def _read_all(self, name: str) -> bool:
        """Read all keys with R = N. Return whether that succeeded and the cluster became idle."""
        reads = self._read(name)
        self.world.run(0.2)
        quiet = self._until_quiet()
        self.world.run(0.2)  # let the messages of the last tick arrive
        return quiet and all(read.outcome == OK and not read.degraded for read in reads)

    def _read(self, name: str, is_final: bool = False) -> list[Read]:
        reads = [Read("reader", key, self.plan.n, False, 0, is_final=is_final) for key in self.keys]
        reader = Worker(self.cluster, name)
        reader.timeout_s = 1.5
        reader.start(reader.get(reads))
        self.cluster.run(5.0, lambda: not reader.is_busy)
        return reads

    def calls(self) -> Calls:
        """Return what the clients of ordinary keys and shared values saw."""
        calls = calls_in(self.history, self.add_ons.ordinary_keys)
        self.add_ons.shared.add_calls_to(calls)
        self.applications.add_calls_to(calls)
        add_backups_to(calls, self.history)
        return calls

    def inner_verdicts(self) -> tuple[Verdict, ...]:
        """Return the verdicts of the checkers that also know what the nodes did."""
        verdicts = check(self.history) + self.exact.verdicts() + self._check_prefixes()
        return verdicts + tuple(one for add_on in self.add_ons.all for one in add_on.verdicts())

    def result(self, ladder: bool = False) -> Result:
        for text in self.world.problems:
            self._violation("error", text)
        self.world.problems.clear()
        self.cluster.periods.look()
        calls = self.calls()
        verdicts = tuple(starmap(Verdict, judge(calls, self.cluster.limits).items()))
        verdicts += self.inner_verdicts() + self.cluster.mints.verdicts(self.cluster.limits)
        writes = self.history.writes if self.plan.shared_clients else calls.puts
        diagram = self._diagram() if ladder and self.cluster.trace is not None else ""
        return Result(
            self.seed,
            f"{self.world.digest:08x}",
            verdicts,
            diagram,
            self.world.events,
            self.world.now,
            len(writes),
            sum(write.outcome == OK for write in writes),
            tuple(f"{at / SECOND:.6f} s {fault}" for at, fault in self.nemesis.injected),
            self.plan,
            self.exact.history.counts,
            self.add_ons.counts(),
            resends=dict(self.cluster.resends),
        )

    def _diagram(self) -> str:
        wrong, cluster = self.exact.history.wrong, self.cluster
        others = [one for add_on in self.add_ons.on_ordinary_keys for one in add_on.clients]
        clients = self.exact.clients if wrong or not self.keys else [*self.clients, *others]
        hosts = [*clients, *cluster.coordinators, *cluster.nodes]
        notes = [(at, f"{fault.kind} {fault.host}") for at, fault in self.nemesis.injected]
        names = [host.name for host in hosts]
        return draw_ladder(
            cluster.trace or (), names, (wrong or self.keys or self.exact.keys)[0], notes
        )

    def _check_prefixes(self) -> tuple[Verdict, ...]:
        work = self.prefixes
        if not work.clients:
            return ()
        return check_prefixes(
            self.history, self.exact.history, work.pages, work.failures, self.plan.partitions
        )

    def _violation(self, rule: str, text: str) -> None:
        self.history.violation(rule, self.cluster.now_us, text)

    def _until_quiet(self) -> bool:
        limit_s = ROLLING_S_MAX if self.plan.rolling_restart else SETTLE_S_MAX
        return self.cluster.run(limit_s, self.cluster.is_quiet)

    def _is_converged(self) -> bool:
        held = self._unexpired()
        are_all = (are_equal(of, self.cluster.owners(key)) for key, of in held.items())
        return self.cluster.is_quiet() and all(are_all)

    def _held(self) -> dict[bytes, dict[str, bytes]]:
        found: dict[bytes, dict[str, bytes]] = {}
        for key in self.keys:
            partition = partition_of(key, self.plan.partitions)
            nodes_left = [
                node for node in self.cluster.nodes if node.has_started and not node.ended
            ]
            of = {node.name: node.replica.maps[partition].get(key) for node in nodes_left}
            found[key] = {name: state for name, state in of.items() if state is not None}
        return found

    def _unexpired(self) -> dict[bytes, dict[str, bytes]]:
        """Return the nodes' states, without the expired ones that they no longer copy."""
        nodes = [node for node in self.cluster.nodes if node.has_started]
        expired_ms = max(node.replica.expired_ms for node in nodes)
        return {
            key: {name: state for name, state in of.items() if not is_droppable(state, expired_ms)}
            for key, of in self._held().items()
        }

    def _collect(self) -> None:
        held, self.history.finals = self._held(), self._unexpired()
        for key in self.keys:
            self.history.owners[key] = self.cluster.owners(key)
            for node in self.cluster.nodes:
                if node.ended or not node.has_started:
                    continue
                if node.name in held[key].keys() - self.history.finals[key].keys():
                    witness_of(node).record_removal(key, held[key][node.name], None)
                if held[key].get(node.name) != node.witness.logged.get(key):
                    self._violation("log", f"{node.name}'s state of {key!r} differs from its log")


def run_seed(
    seed: int,
    plan: Plan | None = None,
    schedule: Sequence[Fault] | None = None,
    ladder: bool = True,
    **changes: Any,
) -> Result:
    """Run the simulation for one seed, and return the result.

    The seed determines `plan` (the parameters) and `schedule` (the faults) unless given. `changes`
    overrides the plan's fields. With `ladder`, a failed run is repeated to draw a sequence diagram.
    """
    if "faults" in changes:
        changes["faults"] = frozenset(changes["faults"])
        # These fields cause faults too, which the caller has not named.
        flags = "slow_return", "cut_off_oust", "stale_rings", "undelivered_hints"
        off = dict.fromkeys((*flags, "rolling_restart"), False)
        changes = {**off, "wrong_clocks": 0, "late_links": 0, "episodes": (), **changes}
    if changes:
        plan = replace(plan or draw_mixed_plan(World(seed)), **changes)
    return Run.simulate(seed, plan, schedule, ladder)


def run_shared_seed(seed: int, **changes: Any) -> Result:
    """Simulate one seed with CRDT clients only. `changes` overrides the run's parameters."""
    return run_seed(seed, PLANS["shared"](World(seed)), **changes)


def run_first_seen_seed(seed: int, **changes: Any) -> Result:
    """Simulate one seed with clients that deduplicate keys. `changes` overrides run parameters."""
    return run_seed(seed, PLANS["first_seen"](World(seed)), **changes)
