"""Measures the CPU time per operation in clusters of 1 to 16 nodes, without Ray.

    python -m benchmarks cpu_by_cluster_size

If the CPU time per operation stays constant as the cluster grows, throughput scales with cores and
machines. This can be checked on two cores. The clusters take turns in each round, and ratios are
relative to the first one. A cluster of fewer than three nodes keeps fewer copies.

Each cluster has as many coordinators and clients as nodes. The clients share one process, the
coordinators a second, and the nodes a third. The members therefore run their background work ten
times less often than usual, and its CPU time is subtracted. The CPU usage of an idle node is
measured separately, with the default intervals.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import sys
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import dataclass
from itertools import product, starmap
from statistics import median
from time import perf_counter, process_time
from typing import Any

import msgpack
import uvloop

from benchmarks.harness import workloads
from benchmarks.harness.child_nodes import (
    SERVE,
    Apart,
    ask,
    asked,
    begin,
    load,
    run_members,
    serve,
    tell,
)
from benchmarks.harness.client_contestant import Served
from benchmarks.harness.report import spread
from benchmarks.questions.cpu_per_operation import CASES, ONCE_S, Case
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.cluster_config import config_from
from dynamo_ray.core.membership.membership import View, view_from
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.server.coordinator.server import open_coordinator
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.wire.keys import client_credentials, client_token

MODULE = "benchmarks.questions.cpu_by_cluster_size"
COORDINATE = "--coordinate"
SIZES = (3, 1, 8, 16)
IDLE_S = 1.0
QUIET_S = 5.0  # the wait after loading, so that Merkle hashing can finish
CALM = Times(heartbeat_s=1, suspect_s=6, tick_s=1, sync_s=10, repair_s=ONCE_S)
USUAL = Times(repair_s=ONCE_S)
# In these cases one client makes the calls of all, so its batches grow with the cluster.
POOLED = (
    Case("a put, 64 in flight per node, one client", "put", 64, 12_000),
    Case("a get, 64 in flight per node, one client", "get", 64, 24_000),
)
ALL_CASES = (*CASES, *POOLED)


@dataclass(frozen=True)
class Taken:
    """The CPU time used by the nodes, the coordinators and the clients."""

    nodes: float
    coordinator: float
    client: float

    @property
    def sum(self) -> float:
        return self.nodes + self.coordinator + self.client

    def less(self, other: Taken, share: float = 1.0) -> Taken:
        """Return these times minus `share` times those of `other`."""
        return Taken(
            self.nodes - other.nodes * share,
            self.coordinator - other.coordinator * share,
            self.client - other.client * share,
        )


class Caller(Served):
    """A client with a session of its own, as if it ran in a separate process."""

    def __init__(self, session: Session) -> None:
        self._client = AsyncClient(session).with_options(timeout_s=5.0)


class Cluster(Apart):
    """A cluster whose nodes share one child process, and whose coordinators share another."""

    verbs = workloads.VERBS

    def __init__(self, nodes: int, times: Times, module: str = MODULE) -> None:
        copies = min(3, nodes)
        quorum = copies // 2 + 1
        settings = Settings(n=copies, r=quorum, w=quorum, times=times)
        super().__init__(f"{nodes} nodes", settings, nodes, module)
        self.callers: list[Caller] = []
        self._coordinator: asyncio.subprocess.Process | None = None
        self._addresses: list[tuple[str, int]] = []

    async def start(self) -> None:
        await super().start()
        for _ in self.cluster_config.members:
            session = self._new_session()
            await session.open(5.0)
            self.callers.append(Caller(session))

    async def open_session(self, view: View) -> Session:
        """Start the coordinators' process, and return a client session that connects to them."""
        self._coordinator = await begin(self._module, COORDINATE)
        config = {
            "charter": self.cluster_config.to_dict(),
            "secrets": [secret.hex() for secret in self._secrets],
            "view": msgpack.packb(view.to_rows()).hex(),
        }
        self._addresses = list(map(tuple, await ask(self._coordinator, json.dumps(config))))
        return self._new_session()

    def _new_session(self) -> Session:
        return Session(self._addresses, client_credentials(client_token(self._secrets[0])))

    async def taken(self) -> Taken:
        """Return the CPU seconds that nodes, coordinators and clients have used so far."""
        assert self._coordinator is not None
        return Taken(await self.ask("time"), await ask(self._coordinator, "time"), process_time())

    async def stop(self) -> None:
        while self.callers:
            await self.callers.pop().client.close()
        if self._coordinator is not None:
            await ask(self._coordinator, "close")
            await self._coordinator.wait()
            self._coordinator = None
        await super().stop()


async def measure(
    cluster: Cluster, space: workloads.Keyspace, case: Case, idle: tuple[Taken, float]
) -> Taken:
    """Run one case at all clients at once. Return the CPU microseconds per key, less idle usage."""
    count = len(cluster.callers)
    callers = cluster.callers[:1] * count if case in POOLED else cluster.callers
    calls = max(case.calls // count, 2 * case.in_flight)

    def run_at(index: int, caller: Any) -> Awaitable[Any]:
        call = workloads.call_of(caller, case.verb, space)
        return workloads.closed_loop(lambda n: call(index * calls + n), case.in_flight, calls, 60)

    async def run_all() -> None:
        await asyncio.gather(*starmap(run_at, enumerate(callers)))

    busy, busy_s = await during(cluster, run_all())
    keys = count * calls * (workloads.KEYS_PER_CALL if case.verb.endswith("many") else 1)
    idle_cpu, idle_s = idle
    net = busy.less(idle_cpu, busy_s / idle_s)
    return Taken(*(part / keys * 1e6 for part in (net.nodes, net.coordinator, net.client)))


async def during(cluster: Cluster, work: Any) -> tuple[Taken, float]:
    """Await `work` and a short pause for replication. Return (CPU time used, elapsed seconds)."""
    began, before = perf_counter(), await cluster.taken()
    await work
    await asyncio.sleep(workloads.SETTLE_S)
    return (await cluster.taken()).less(before), perf_counter() - began


async def idle_node(nodes: int, space: workloads.Keyspace, rounds: int) -> list[float]:
    """Return the fraction of a core that one idle node uses, with one sample per round."""
    cluster = Cluster(nodes, USUAL)
    try:
        await cluster.start()
        await load(cluster, space)
        await asyncio.sleep(QUIET_S)
        samples = [await during(cluster, asyncio.sleep(IDLE_S)) for _ in range(rounds)]
        return [cpu.nodes / nodes / elapsed_s for cpu, elapsed_s in samples]
    finally:
        await cluster.close()


async def compare(
    sizes: Sequence[int], space: workloads.Keyspace, rounds: int
) -> dict[Case, dict[int, list[Taken]]]:
    """Measure every case on each cluster size, and return {case: {size: CPU time per round}}."""
    clusters = {size: Cluster(size, CALM) for size in sizes}
    taken: dict[Case, dict[int, list[Taken]]] = {case: {n: [] for n in sizes} for case in ALL_CASES}
    try:
        for cluster in clusters.values():
            await cluster.start()
            await load(cluster, space)
        gc.freeze()
        for at in range(rounds):
            order = [*sizes[at % len(sizes) :], *sizes[: at % len(sizes)]]
            idle = {n: await during(clusters[n], asyncio.sleep(IDLE_S)) for n in order}
            for case in ALL_CASES:
                for n in order:
                    taken[case][n].append(await measure(clusters[n], space, case, idle[n]))
    finally:
        for cluster in clusters.values():
            await cluster.close()
    return taken


async def run(
    sizes: Sequence[int], keys: int, rounds: int
) -> tuple[dict[Case, dict[int, list[Taken]]], dict[int, list[float]]]:
    """Run the benchmark. Return (CPU times by case and size, idle CPU usage per node by size)."""
    space = workloads.Keyspace(keys=keys)
    idles = {size: await idle_node(size, space, rounds) for size in sizes}
    return await compare(sizes, space, rounds), idles


def told(
    taken: Mapping[Case, Mapping[int, Sequence[Taken]]], idles: Mapping[int, Sequence[float]]
) -> list[str]:
    """Format a Markdown table of median CPU times and their ratios to the first cluster."""
    first, *others = idles
    lines = [
        "| | " + " | ".join(f"{n} nodes" for n in idles) + " |",
        "|---" * (len(idles) + 1) + "|",
    ]
    for case, by_size in taken.items():
        cells = [_cell(by_size[first])]
        for n in others:
            pairs = zip(by_size[n], by_size[first], strict=True)
            cells.append(f"{_cell(by_size[n])} × {spread([a.sum / b.sum for a, b in pairs])}")
        lines.append(f"| {case.name} | {' | '.join(cells)} |")
    rest = " | ".join(f"{median(one):.1%}" for one in idles.values())
    return [*lines, f"| an idle node, of a core | {rest} |"]


def _cell(rounds: Sequence[Taken]) -> str:
    parts = [[one.nodes, one.coordinator, one.client] for one in rounds]
    split = " + ".join(f"{median(part):.1f}" for part in zip(*parts, strict=True))
    return f"{median(one.sum for one in rounds):.1f} ({split})"


# ---- code that runs in the child processes


async def _answer(nodes: list[NodeServer], line: str) -> Any:
    return process_time()


async def coordinate() -> None:
    """Run one coordinator per node, and answer each line on stdin with the CPU time used.

    The first line of stdin is the cluster's configuration as JSON. `close` stops the coordinators.
    """
    lines = await asked()
    config = json.loads(await lines.readline())
    secrets = [bytes.fromhex(one) for one in config["secrets"]]
    view = view_from(msgpack.unpackb(bytes.fromhex(config["view"])))
    cluster_config = config_from(config["charter"])
    servers = [
        await open_coordinator(cluster_config, secrets, f"c{number + 1}", "127.0.0.1", view)
        for number in range(len(cluster_config.members))
    ]
    for server, other in product(servers, servers):
        server.learn(other.view)
    gc.freeze()
    gc.set_threshold(50_000, 20, 50)  # the same GC settings as in actors/hosting.py
    tell([[one.record.host, one.record.port] for one in servers if one.record is not None])
    while (await lines.readline()).decode().strip() not in ("", "close"):
        tell(process_time())
    for server in servers:
        await server.close()
    tell("closed")


def main() -> None:
    if SERVE in sys.argv:
        return run_members(serve(_answer))
    if COORDINATE in sys.argv:
        return run_members(coordinate())
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=SIZES)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args()
    found = uvloop.run(run(options.nodes, options.keys, options.rounds))
    print("CPU time in µs: sum (nodes + coordinators + clients)")
    print("\n".join(told(*found)))


if __name__ == "__main__":
    main()
