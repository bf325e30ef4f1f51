"""A cluster without Ray that reports the CPU time of its nodes, coordinators and clients."""

import asyncio
import gc
import json
import sys
from collections.abc import Awaitable
from dataclasses import dataclass
from itertools import product, starmap
from time import perf_counter, process_time
from typing import Any

import msgpack

from benchmarks.harness import workloads
from benchmarks.harness.child_nodes import SERVE, Apart, ask, asked, begin, run_members, serve, tell
from benchmarks.harness.client_contestant import Served
from benchmarks.harness.cpu_cases import ONCE_S, POOLED, Case
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.cluster_config import config_from
from dynamo_ray.core.membership.membership import View, view_from
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.server.coordinator.server import open_coordinator
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.wire.keys import client_credentials, client_token

MODULE = "benchmarks.harness.timed_cluster"
COORDINATE = "--coordinate"
IDLE_S = 1.0
CALM = Times(heartbeat_s=1, suspect_s=6, tick_s=1, sync_s=10, repair_s=ONCE_S)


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
        settings = Settings(n=copies, r=quorum, w=quorum, times=times, durability="written")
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


# ---- code that runs in the child processes


async def cpu_time(nodes: list[NodeServer], line: str) -> Any:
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
    gc.set_threshold(50_000, 20, 50)  # the same GC settings as in actors/hosting/server_thread.py
    tell([[one.record.host, one.record.port] for one in servers if one.record is not None])
    while (await lines.readline()).decode().strip() not in ("", "close"):
        tell(process_time())
    for server in servers:
        await server.close()
    tell("closed")


def run_child() -> None:
    """Run the nodes or the coordinators, as the command line says."""
    run_members(serve(cpu_time) if SERVE in sys.argv else coordinate())


if __name__ == "__main__":
    run_child()
