"""The sections that measure throughput at full load."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from benchmarks.harness.report import markdown, number
from benchmarks.questions.throughput_by_machines.cluster import Cluster
from benchmarks.questions.throughput_by_machines.cores import new_model
from benchmarks.questions.throughput_by_machines.load import (
    ONE,
    UNIFORM,
    ZIPF,
    Latencies,
    Load,
    warm_up,
)
from benchmarks.questions.throughput_by_machines.meters import CLIENT, ROLES, Priced
from benchmarks.questions.throughput_by_machines.shape import ZONES
from benchmarks.questions.throughput_by_machines.trial import Trial, print_head, print_row, shown

SIZES = 3, 6, 12, 24, 48
SETTLING_PER_CALLER, OPERATIONS_PER_CALLER = 6, 10
NOTICE_S = 1.0  # after which all members and clients have noticed a failure
COLUMNS = (
    "operations/s",
    "over ms",
    "median ms",
    "p99.9 ms",
    "failed",
    "socket writes per operation",
    "µs per operation: nodes, coordinators, clients",
    "% of a core: busiest of each",
)


@dataclass(frozen=True)
class Throughput:
    latencies: Latencies
    seconds: float
    writes: int
    busy_s: dict[str, list[float]]  # of each process, by role

    @property
    def per_s(self) -> float:
        return self.latencies.count / self.seconds

    def cells(self) -> tuple[object, ...]:
        latencies, busy_s = self.latencies, self.busy_s.values()
        return (
            round(self.per_s, -2),
            1000 * self.seconds,
            latencies.percentile_ms(50),
            latencies.percentile_ms(99.9),
            latencies.failed,
            self.writes / latencies.count,
            ", ".join(shown(1e6 * sum(each) / latencies.count) for each in busy_s),
            ", ".join(f"{100 * max(each) / self.seconds:.0f}" for each in busy_s),
        )


Curve = dict[int, Throughput]  # by the number of machines


def curve(trial: Trial) -> Curve:
    """Default settings: a coordinator beside each node"""
    return _curve(trial.sizes(*SIZES), lambda machines: of_new_cluster(trial, machines))


def two(trial: Trial) -> Curve:
    """For comparison: a fixed pool of two coordinators"""
    return _curve(trial.sizes(*SIZES[::2]), lambda machines: of_new_cluster(trial, machines, 2))


def unzoned(trial: Trial) -> Curve:
    """Default settings on machines without zones"""
    return _curve(trial.sizes(*SIZES), lambda machines: of_new_cluster(trial, machines, zones=1))


def zipf(trial: Trial) -> Curve:
    """Keys that follow Zipf's law, with 95 % gets"""
    return curve(replace(trial, load=ZIPF, machines=trial.sizes(12, 24)))


def hot(trial: Trial) -> Curve:
    """Throughput if all callers read the same key"""
    return curve(replace(trial, load=ONE, machines=trial.sizes(12, 24)))


def control(trial: Trial) -> Curve:
    """The control: independent clusters of three machines, which must gain 2 × per doubling"""

    def measure(machines: int) -> Throughput:
        with new_model(trial.seed) as model:
            clusters = [Cluster(model, ZONES, name=f"i{i}m") for i in range(machines // ZONES)]
            return _at_full_load(trial, *(_prepared(trial, one) for one in clusters))

    return _curve(trial.sizes(*SIZES[::2]), measure)


def grown(trial: Trial) -> None:
    """A cluster that has grown from three machines, one at a time, beside a new one"""
    print_head("machines", "at first", "owner lists", *COLUMNS, "of the throughput")
    for machines in trial.sizes(48):
        results = []
        for founders in (machines, ZONES):
            with new_model(trial.seed) as model:
                cluster = _prepared(trial, Cluster(model, machines, founders=founders))
                ring = cluster.placement.ring
                lists = len({ring.owners(partition) for partition in range(ring.partitions)})
                results.append(result := _at_full_load(trial, cluster))
            print_row(machines, founders, lists, *result.cells(), result.per_s / results[0].per_s)


def dead(trial: Trial) -> None:
    """Throughput while one machine's node, coordinator and clients are dead"""
    print_head("machines", "dead", *COLUMNS, "of the throughput")
    for machines in trial.sizes(24):
        with new_model(trial.seed) as model:
            cluster = _prepared(trial, Cluster(model, machines))
            before = _at_full_load(trial, cluster)
            print_row(machines, 0, *before.cells(), "")
            for core in cluster.processes_on(cluster.machines[1]):
                core.kill()
            model.wait(NOTICE_S)
            after = _at_full_load(trial, cluster)
            print_row(machines, 1, *after.cells(), after.per_s / before.per_s)


def hints(trial: Trial) -> None:
    """Throughput while a machine or a zone is dead, before and after all hints are full"""
    print_head("machines", "dead", "hints", *COLUMNS, "of the throughput")
    for machines in trial.sizes(12):
        for step in machines, ZONES:
            with new_model(trial.seed) as model:
                cluster = _prepared(trial, Cluster(model, machines))
                lost = cluster.machines[1::step]
                for core in [core for machine in lost for core in cluster.processes_on(machine)]:
                    core.kill()
                model.wait(NOTICE_S)
                before = _at_full_load(trial, cluster)
                print_row(machines, len(lost), "have room", *before.cells(), "")
                for server in cluster.nodes.values():  # filling them would take the model hours
                    server.node.replica.hints.on_limit(1)
                model.wait(NOTICE_S)
                after = _at_full_load(trial, cluster)
                print_row(machines, len(lost), "full", *after.cells(), after.per_s / before.per_s)


def of_new_cluster(trial: Trial, machines: int, pool: int = 0, zones: int = ZONES) -> Throughput:
    with new_model(trial.seed) as model:
        return _at_full_load(trial, _prepared(trial, Cluster(model, machines, pool, zones=zones)))


def gains(points: Curve) -> list[float]:
    """Return the gain in throughput from each size to the next, per doubling of the machines."""
    return [
        (points[large].per_s / points[small].per_s) ** (1 / math.log2(large / small))
        for small, large in pairwise(points)
    ]


def summary(points: Curve) -> list[str]:
    """Return the table of benchmarks/README.md."""
    shown_gains = ["", *(f"{gain:.2f} ×" for gain in gains(points))]
    rows = (
        [str(machines), number(one.per_s), gain, f"{one.latencies.percentile_ms(99.9):.1f} ms"]
        for (machines, one), gain in zip(points.items(), shown_gains, strict=True)
    )
    heads = "machines", "operations a second", "gain per doubling", "99.9th percentile"
    return markdown(heads, rows)


def _curve(sizes: Sequence[int], measure: Callable[[int], Throughput]) -> Curve:
    print_head("machines", *COLUMNS, "gain per doubling")
    points: Curve = {}
    for machines in sizes:
        points[machines] = measure(machines)
        print_row(machines, *points[machines].cells(), *gains(points)[-1:] or [""])
    return points


def _prepared(trial: Trial, cluster: Cluster) -> Cluster:
    cluster.fill()
    cluster.connect(cluster.machines * trial.clients)
    return cluster


def _at_full_load(trial: Trial, *clusters: Cluster) -> Throughput:
    model = clusters[0].model
    callers = trial.callers * len(model.usage_of(CLIENT))
    warm_up(*clusters)
    model.meter = trial.meter(Priced)
    load = Load(*clusters, callers=trial.callers, kind=trial.load)
    # A queue at one member takes longer to form.
    load.run(SETTLING_PER_CALLER * callers * (1 if trial.load == UNIFORM else 2))
    began = model.now
    latencies = load.run(max(trial.operations, OPERATIONS_PER_CALLER * callers), trial.seconds)
    writes = sum(usage.writes for usage in model.usage_of(*ROLES))
    busy_s = {role: [usage.busy_s for usage in model.usage_of(role)] for role in ROLES}
    result = Throughput(latencies, model.now - began, writes, busy_s)
    model.meter = None
    load.stop()
    return result
