"""The section on what many idle or lightly used clients cost the members."""

from statistics import fmean

from benchmarks.questions.throughput_by_machines.cluster import Cluster
from benchmarks.questions.throughput_by_machines.cores import new_model
from benchmarks.questions.throughput_by_machines.load import Load
from benchmarks.questions.throughput_by_machines.meters import COORDINATOR, NODE, Measured
from benchmarks.questions.throughput_by_machines.trial import Trial, print_head, print_row, shown
from dynamo_ray.wire.keys import PEER
from dynamo_ray.wire.options import DEFAULTS

EXTRAPOLATED = 50_000
PER_S = 1.0  # operations of a lightly used client
PHASE_S = 5.0  # a client asks for the view this often


def clients(trial: Trial) -> None:
    """Connections of clients, and the time that members spend on what they read from them"""
    print(
        f"The last two columns are extrapolated to {EXTRAPOLATED:,} clients, for the mean member"
        f" (and the busiest). A member accepts {DEFAULTS.max_connections:,} connections.\n"
    )
    print_head(
        "machines",
        "clients",
        "state",
        "at",
        "connections per client",
        "µs a second per client",
        "connections per member",
        "% of a core",
    )
    for machines in trial.sizes(100):
        with new_model(trial.seed) as model:
            cluster = Cluster(model, machines)
            cluster.fill(keys_each=100)
            model.meter = trial.meter(Measured)
            cluster.connect(cluster.machines * trial.clients)
            _print_phase(cluster, f"first {PHASE_S:g} s")
            _print_phase(cluster, "idle")
            load = Load(cluster, per_s=PER_S)
            latencies = load.record()
            _print_phase(cluster, f"{PER_S:g} operation a second")
            next(iter(cluster.coordinators)).kill()
            _print_phase(cluster, "the same, c1 down")
            if latencies.failed:
                print(f"{latencies.failed:,} of {latencies.count:,} operations failed")


def _print_phase(cluster: Cluster, state: str) -> None:
    cluster.model.wait(PHASE_S)
    count = len(cluster.clients)
    for role in (COORDINATOR, NODE):
        members = {core: one for core, one in cluster.members.items() if core.role == role}
        connections = [
            sum(one.role != PEER for one in server.listener.connections) / count
            for server in members.values()
        ]
        shares = [core.usage.for_clients_s / PHASE_S / count for core in members]
        measured = sum(connections), 1e6 * sum(shares)
        extrapolated = _scaled(connections, EXTRAPOLATED), _scaled(shares, 100 * EXTRAPOLATED)
        print_row(len(cluster.machines), count, state, f"{role}s", *measured, *extrapolated)
    cluster.model.reset_usage()


def _scaled(values: list[float], factor: int) -> str:
    return f"{shown(factor * fmean(values))} ({shown(factor * max(values))})"
