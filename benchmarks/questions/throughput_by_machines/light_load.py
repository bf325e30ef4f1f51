"""The sections with a light, open-loop load, in which a stall delays all that is due meanwhile."""

from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median

from benchmarks.questions.throughput_by_machines.cluster import Cluster
from benchmarks.questions.throughput_by_machines.cores import new_model
from benchmarks.questions.throughput_by_machines.load import Load
from benchmarks.questions.throughput_by_machines.meters import CLIENT, COORDINATOR, NODE, Measured
from benchmarks.questions.throughput_by_machines.shape import ZONES
from benchmarks.questions.throughput_by_machines.trial import Trial, print_head, print_row, shown

CLIENTS, PER_S = 12, 400.0  # operations a second of each client
WARM_UP_S = SILENCE_S = 1.5
DISTANT_S = 0.040
MOVED_KEYS, MOVED_VALUE_BYTES = 8000, 1000  # on each of the first machines
EVENT_COLUMNS = (
    "seconds",
    "operations",
    "median ms",
    "p99 ms",
    "p99.9 ms",
    "failed",
    "longest stall, ms: node, coordinator, client",
)


def silent(trial: Trial) -> None:
    """A machine falls silent: its connections stay open, but nothing answers"""
    print_head("machines", "event", *EVENT_COLUMNS)
    for machines in trial.sizes(12):
        with new_model(trial.seed) as model:
            cluster = Cluster(model, machines)
            cluster.fill()
            load = _start_load(trial, cluster)
            with _row(cluster, load, "none"):
                model.wait(SILENCE_S)
            with _row(cluster, load, "one falls silent"):
                for core in cluster.processes_on(cluster.machines[-1]):
                    core.pause()
                model.wait(SILENCE_S)
                load.stop()


def join(trial: Trial) -> None:
    """A machine joins: from the start of its node until it has its share"""
    print_head("machines", "event", *EVENT_COLUMNS)
    for machines in trial.sizes(48):
        with new_model(trial.seed) as model:
            cluster = Cluster(model, machines)
            cluster.fill()
            load = _start_load(trial, cluster)
            with _row(cluster, load, "none"):
                model.wait(0.5)
            with _row(cluster, load, "one joins"):
                cluster.add_machines(1)
                cluster.rebalance()
                load.stop()


def moves(trial: Trial) -> None:
    """The speed of moves when three machines join at once, and when the cluster doubles"""
    print_head("machines", "joining", "MB", "seconds", "MB/s", "p99.9 ms", "failed", "speed")
    for machines in trial.sizes(12):
        rates = []
        for joining in (ZONES, machines):
            with new_model(trial.seed) as model:
                cluster = Cluster(model, machines)
                cluster.fill(MOVED_KEYS, MOVED_VALUE_BYTES)
                load = _start_load(trial, cluster, PER_S / 4)
                cluster.add_machines(joining)
                latencies, began = load.record(), model.now
                cluster.rebalance()
                seconds, nodes = model.now - began, cluster.nodes.values()
                mb = sum(one.node.background.source.status(repr)["bytes"] for one in nodes) / 1e6
                load.stop()
            rates.append(mb / seconds)
            tail = latencies.percentile_ms(99.9), latencies.failed
            print_row(machines, joining, mb, seconds, rates[-1], *tail, rates[-1] / rates[0])


def zones(trial: Trial) -> None:
    """Zones that are a round trip of 40 ms apart, with R=W=2"""
    print_head(
        "machines", "clients on", "operations/s of each", "get ms", "put ms", "p99 ms", "failed"
    )
    for machines in trial.sizes(12):
        for own_hosts, where in ((False, "the cluster's machines"), (True, "hosts of their own")):
            with new_model(trial.seed, DISTANT_S) as model:
                cluster = Cluster(model, machines)
                cluster.fill()
                cluster.connect(cluster.machines, own_hosts)
                model.meter = trial.meter(Measured)
                for per_s in (5, int(PER_S)):
                    load = Load(cluster, per_s=per_s)
                    model.wait(WARM_UP_S)
                    ended = load.run(max(200, per_s * machines))
                    load.stop()
                    medians = 1000 * median(ended.gets_s), 1000 * median(ended.puts_s)
                    tail = ended.percentile_ms(99), ended.failed
                    print_row(machines, where, per_s, *medians, *tail)


def _start_load(trial: Trial, cluster: Cluster, per_s: float = PER_S) -> Load:
    """Start the load on machines other than the last one, and let it warm up."""
    cluster.connect((cluster.machines[:-1] * CLIENTS)[:CLIENTS])
    cluster.model.meter = trial.meter(Measured)
    load = Load(cluster, per_s=per_s)
    cluster.model.wait(WARM_UP_S)
    return load


@contextmanager
def _row(cluster: Cluster, load: Load, event: str) -> Iterator[None]:
    """Print the latencies of the operations that end during the block."""
    model, machines = cluster.model, len(cluster.machines)
    latencies, began = load.record(), model.now
    usages = [model.usage_of(role) for role in (NODE, COORDINATOR, CLIENT)]
    yield
    stalls = ", ".join(shown(1000 * max(one.longest_stall_s for one in of)) for of in usages)
    tail = *map(latencies.percentile_ms, (50, 99, 99.9)), latencies.failed
    print_row(machines, event, model.now - began, latencies.count, *tail, stalls)
