"""The process that takes one turn: it starts a cluster at durability `written`, and measures it."""

import gc
import os
import random
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from multiprocessing.connection import Connection
from statistics import median

import uvloop

import dynamo_ray
from benchmarks.harness import workloads
from benchmarks.harness.checkout import worker_of
from benchmarks.harness.client_contestant import Served
from benchmarks.harness.faults import HUNG, KILLED, Fault, run_with
from benchmarks.harness.processes import anonymous_bytes, ended_children_s, family, taken_s
from benchmarks.harness.report import percentile
from benchmarks.harness.retries import until
from benchmarks.harness.schedule import PERIOD_S, RECOVER_S, Run
from benchmarks.harness.scheduled_stores import Dynamo
from benchmarks.harness.workloads import KEYS_PER_CALL, VALUE, WORKLOADS, key_of
from benchmarks.questions.beside_release.rows import Row

NAME = "compared"
KEYS, COPIES = 100_000, 3
AFTER_START_S = 2.0  # work that a start leaves for later is part of its cost
IDLE_S, LOAD_S, WARM_UP_S, RUN_S = 2.5, 0.4, 0.3, 3.0
LOADS = {
    ("get", 64): Row.GETS,
    ("put", 64): Row.PUTS,
    ("get_many", 1): Row.GET_MANY,
    ("put_many", 1): Row.PUT_MANY,
}

Figures = Iterator[tuple[Row, float]]


def measure(cluster: dynamo_ray.Cluster, client: dynamo_ray.Client) -> Figures:
    """Yield the figures of a cluster that has just given its first answer."""
    yield from _at_rest()
    store, keys = Dynamo(cluster, client), [key_of(b"old", number) for number in range(KEYS)]
    nodes = store.node_pids()
    before = anonymous_bytes(nodes)
    for at in range(0, KEYS, KEYS_PER_CALL):
        store.put_many(dict.fromkeys(keys[at : at + KEYS_PER_CALL], VALUE))
    store.wait_until_healthy()
    yield Row.KEY, (anonymous_bytes(nodes) - before) / (KEYS * COPIES)
    yield from uvloop.run(_loads()).items()
    yield from _on_schedule(cluster, store, keys)


def _at_rest() -> Figures:
    """Yield the figures of all processes together, including Ray's and this client."""
    time.sleep(AFTER_START_S)
    pids = family()
    began, before = time.perf_counter(), taken_s(pids)
    yield Row.START_CPU, before + ended_children_s(pids)
    time.sleep(IDLE_S)
    yield Row.IDLE, 100 * (taken_s(pids) - before) / (time.perf_counter() - began)
    yield Row.EMPTY, anonymous_bytes(family()) / 1e6


class _Loaded(Served):
    """The running cluster, as a contestant of the closed loops."""

    name, in_flight, verbs = NAME, 1, workloads.VERBS

    async def start(self) -> None:
        self._client = await dynamo_ray.connect_async(NAME)

    async def close(self) -> None:
        await self.client.close()


async def _loads() -> dict[Row, float]:
    store, space, found = _Loaded(), workloads.Keyspace(), {}
    await store.start()
    await workloads.load_and_check(store, space)
    for load in WORKLOADS:
        if row := LOADS.get((load.verb, load.in_flight)):
            taken = await workloads.measure(store, load, space, LOAD_S, {})
            found[row] = 1e6 / taken.keys_per_s  # µs a key, and so ms a batch
    await store.close()
    return found


def _on_schedule(cluster: dynamo_ray.Cluster, store: Dynamo, keys: list[bytes]) -> Figures:
    def run(fault: Fault | None, seconds: float = RUN_S) -> Run:
        found = run_with(fault, store, random.sample(keys, round(seconds / PERIOD_S)), PERIOD_S)
        if found.failed or found.lost:
            raise RuntimeError(
                f"{found.failed} calls failed and {found.lost} puts were lost"
                f" ({fault or 'healthy'}); mend that before you compare speeds"
            )
        return found

    gc.collect()
    gc.freeze()  # a full collection of this process would count as a pause of the store
    run(None, WARM_UP_S)
    healthy = run(None)
    yield Row.GET, median(healthy.gets_s) * 1e6
    yield Row.PUT, median(healthy.puts_s) * 1e6
    yield Row.HEALTHY_P99, _tail_ms(healthy, 990)
    yield Row.HEALTHY, _tail_ms(healthy, 999)
    with worker_of(sys.executable, f"{__package__}.jobs") as ask:
        ask(NAME)
        for row in Row.SNAPSHOT, Row.BACKUP:
            ask(row.name.lower())
            yield row, _tail_ms(run(None), 990)
            ask("stop")
    yield Row.RESTART, _restart_s(cluster)
    store.wait_until_healthy()
    yield Row.HANG, _tail_ms(run(Fault("node", HUNG)), 999)
    yield Row.KILL, _tail_ms(run(Fault("node", KILLED)), 999)


def _tail_ms(run: Run, thousandths: int) -> float:
    seconds = percentile(run.gets_s + run.puts_s, thousandths)
    assert seconds is not None
    return seconds * 1000


def _restart_s(cluster: dynamo_ray.Cluster) -> float:
    """Return the time from SIGKILL until the first node is up again, with its keys."""
    killed = cluster.kill_node(cluster.status().nodes[0].name)
    began = time.perf_counter()

    def is_back() -> bool:
        time.sleep(0.05)
        node = cluster.status().nodes[0]
        return node.state == "up" and node.pid != killed

    until(is_back, "the node's restart", RECOVER_S)
    return time.perf_counter() - began


def take_turn(parent: Connection) -> None:
    """Answer the first request once the cluster serves, and the second with the figures."""
    with tempfile.TemporaryDirectory(prefix="drb", dir="/tmp") as folder:
        os.environ["DYNAMO_RAY_HOME"] = folder
        os.environ.pop("RAY_ADDRESS", None)
        parent.recv()
        with (
            dynamo_ray.start(
                NAME, data_dir=f"{folder}/data", ray_address="local", durability="written"
            ) as cluster,
            cluster.connect() as client,
        ):
            client.put("first", VALUE)
            parent.send(None)
            parent.recv()
            parent.send(dict(measure(cluster, client)))


if __name__ == "__main__":
    with suppress(EOFError, ConnectionError):  # the benchmark was interrupted
        take_turn(Connection(int(sys.argv[1])))
