"""Measures the CPU time needed to move partition replicas between nodes, without Ray.

    python -m benchmarks membership_change_cost
    python -m benchmarks membership_change_cost --clients 4

Five nodes and two coordinators run in this process. A sixth node joins, and then node n2 gives up
all its slots. The result is the CPU time of all members together, minus that of an idle cluster, so
other programs on the machine do not affect it.

With --clients, clients put and get continuously, and the output shows how much the moves slow them
down. Latency is measured in CPU time of this process, as if all members shared one core.

All members update their views at once after a membership change, which lengthens the tail latency
on one core.
"""

import asyncio
import gc
import os
import random
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.harness.arguments import parser_for
from benchmarks.harness.child_nodes import run_members
from benchmarks.harness.ray_cluster import is_quiet, load
from benchmarks.harness.report import percentile, spread
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.plan import rebalance_moves
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.node.status import repair_status
from dynamo_ray.core.settings import Settings
from dynamo_ray.server.coordinator.server import CoordinatorServer, open_coordinator
from dynamo_ray.server.node.server import NodeServer, open_node
from dynamo_ray.wire.keys import client_credentials, client_token

HOST, NODES, COORDINATORS = "127.0.0.1", 5, 2
IDLE_S, LOOK_S = 3.0, 0.02
QUIET_S = 2.0  # CPU seconds for which to measure the baseline latency


class Took(NamedTuple):
    """The elapsed time and CPU time of a rebalance, and the replicas and bytes that it moved."""

    seconds: float
    processor_s: float
    slots: int
    bytes: int

    def __str__(self) -> str:
        moved = f"{self.slots} slots and {self.bytes / 1e6:.1f} MB"
        return f"{moved} in {self.seconds:.2f} s, {self.processor_s:.2f} s of the processor"


class Felt(NamedTuple):
    """The factors by which a rebalance raised p50 and p99 latency, and its transfer rate."""

    p50: float
    p99: float
    mb_per_s: float

    def __str__(self) -> str:
        return f"p50 × {self.p50:.2f}, p99 × {self.p99:.2f}, {self.mb_per_s:.1f} MB/s of a core"


class Served:
    """A cluster of five nodes and two coordinators that all run in this process."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._secrets = [os.urandom(32)]
        members = tuple(Member(os.urandom(8), f"n{i + 1}") for i in range(NODES))
        self._config = ClusterConfig(
            os.urandom(16), "moves", Settings(durability="written"), members
        )
        self._idle = 0.0  # CPU usage when idle, in cores
        self.nodes: list[NodeServer] = []
        self.coordinators: list[CoordinatorServer] = []
        self.client: AsyncClient

    async def start(self, keys: Sequence[str], value: bytes) -> None:
        """Start the cluster, load the keys, and measure its idle CPU usage."""
        for member in self._config.members:
            await self.add(member, is_founder=True)
        for i in range(COORDINATORS):
            self.coordinators.append(
                await open_coordinator(
                    self._config, self._secrets, f"c{i + 1}", HOST, self.nodes[-1].view
                )
            )
        records = [one.record for one in self.coordinators if one.record is not None]
        credentials = client_credentials(client_token(self._secrets[0]))
        session = Session([(record.host, record.port) for record in records], credentials)
        await session.open(5.0)
        self.client = AsyncClient(session)
        await load(self.client, keys, value)
        await until(lambda: all(is_quiet(repair_status(one.node)) for one in self.nodes))
        before = time.process_time()
        await asyncio.sleep(IDLE_S)
        self._idle = (time.process_time() - before) / IDLE_S

    async def add(self, member: Member, is_founder: bool = False) -> None:
        """Start a node and wait until it is connected. Only initial nodes start with data."""
        known = self.nodes[0].view if self.nodes else View()
        data_dir = str(self._folder / member.name)
        server = await open_node(
            self._config, self._secrets, member, data_dir, HOST, known, is_founder
        )
        self.nodes.append(server)
        for one in self.nodes:
            one.learn(server.view)
        await until(lambda: all(p.connected for one in self.nodes for p in one.peers.values()))

    def due(self) -> dict[int, bytes]:
        """Return the moves that would balance the cluster, as {partition replica: target node}."""
        return dict(rebalance_moves(self.nodes[1].placement))  # n2 sees its own new weight first

    async def balance(self, moves: dict[int, bytes]) -> Took:
        """Transfer replicas, wait until all members see the new owners, and return the cost."""
        one = self.nodes[1]
        view = one.placement.with_transfer_requests(moves.items(), os.urandom(14))
        sent, began, processor = self._sent(), time.perf_counter(), time.process_time()
        one.learn(view)
        await until(self._is_balanced)
        seconds = time.perf_counter() - began
        processor_s = time.process_time() - processor - self._idle * seconds
        return Took(seconds, processor_s, len(moves), self._sent() - sent)

    async def close(self) -> None:
        await self.client.close()
        for server in (*self.coordinators, *self.nodes):
            await server.close()

    def _is_balanced(self) -> bool:
        members = [*self.nodes, *self.coordinators]
        known = {member.ring.epoch for member in members}
        return len(known) == 1 and not any(member.placement.under_way for member in members)

    def _sent(self) -> int:
        statuses: list[dict[str, Any]] = [
            one.node.background.source.status(bytes.hex) for one in self.nodes
        ]
        return sum(int(one["bytes"]) for one in statuses)


async def until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(LOOK_S)


async def asked(
    client: AsyncClient, clients: int, keys: Sequence[str], value: bytes, end: Callable[[], bool]
) -> list[float]:
    """Run random puts and gets until `end()` is true. Return each one's latency in CPU seconds."""
    latencies: list[float] = []

    async def work(rng: random.Random) -> None:
        while not end():
            key, began = rng.choice(keys), time.process_time()
            await (client.put(key, value) if rng.random() < 0.5 else client.get(key))
            latencies.append(time.process_time() - began)

    await asyncio.gather(*(work(random.Random(i)) for i in range(clients)))
    return latencies


async def felt(cluster: Served, clients: int, keys: Sequence[str], value: bytes) -> Felt:
    """Rebalance the cluster under client load, and compare the latencies with those before."""
    quiet_until = time.process_time() + QUIET_S
    args = cluster.client, clients, keys, value
    quiet = await asked(*args, lambda: time.process_time() > quiet_until)
    due = cluster.due()
    began = time.process_time()
    balance = asyncio.create_task(cluster.balance(due))
    moving = await asked(*args, balance.done)
    took_s = time.process_time() - began
    (p50, p99) = (
        (percentile(moving, rank) or 0.0) / (percentile(quiet, rank) or 1.0) for rank in (500, 990)
    )
    return Felt(p50, p99, balance.result().bytes / 1e6 / took_s)


async def measure(keys: Sequence[str], value: bytes, clients: int) -> dict[str, Took | Felt]:
    """Start a cluster, add one node, remove another, and return the results of both changes."""

    async def change() -> Took | Felt:
        return await (
            felt(cluster, clients, keys, value) if clients else cluster.balance(cluster.due())
        )

    with tempfile.TemporaryDirectory() as folder:
        cluster = Served(Path(folder))
        await cluster.start(keys, value)
        gc.freeze()  # use the same GC settings as real members
        gc.set_threshold(50_000, 20, 50)
        await cluster.add(Member(os.urandom(8), "n6"))
        joined = await change()
        cluster.nodes[1].weigh(0.0)
        left = await change()
        await cluster.close()
    return {"join": joined, "leave": left}


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--keys", type=int, default=40_000)
    parser.add_argument("--value-bytes", type=int, default=1_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--clients", type=int, default=0)
    options = parser.parse_args()
    keys, value = [f"key:{i:012d}" for i in range(options.keys)], os.urandom(options.value_bytes)
    rounds = []
    for at in range(options.rounds):
        rounds.append(run_members(measure(keys, value, options.clients)))
        for name, took in rounds[-1].items():
            print(f"round {at + 1} of {options.rounds}, {name}: {took}", flush=True)
    for name, first in rounds[0].items():
        figures = [what for what in first._fields if what not in ("slots", "bytes")]
        cells = (
            f"{what} {spread([getattr(one[name], what) for one in rounds])}" for what in figures
        )
        print(f"{name}: {', '.join(cells)}")


if __name__ == "__main__":
    main()
