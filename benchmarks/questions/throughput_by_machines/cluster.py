"""A cluster of real servers and clients in the model, and what an operator does to it."""

from collections.abc import Iterable, Sequence

from benchmarks.questions.throughput_by_machines.cores import Core, Model
from benchmarks.questions.throughput_by_machines.meters import CLIENT, COORDINATOR, NODE
from benchmarks.questions.throughput_by_machines.shape import (
    SECRET,
    ZONES,
    config_of,
    member_of,
    open_client,
    seeds_of,
    view_after_joins,
)
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.plan import rebalance_moves
from dynamo_ray.core.membership.pool import default_pool
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.server.coordinator.server import CoordinatorServer, open_coordinator
from dynamo_ray.server.node.server import NodeServer, open_node

KEYS_PER_MACHINE, VALUE_BYTES = 1000, 100


def keys_for(machines: int, each: int = KEYS_PER_MACHINE) -> list[bytes]:
    return [b"user%012d" % number for number in range(machines * each)]


class Cluster:
    def __init__(
        self,
        model: Model,
        machines: int,
        pool: int = 0,
        founders: int = 0,
        name: str = "m",
        zones: int = ZONES,
    ) -> None:
        """Start a node on each machine, and a coordinator beside each or the first `pool` nodes.

        With `founders`, the ring is that of a cluster that began with so many machines.
        """
        self.model, self.zones = model, zones
        self.config = config_of(founders or machines, name, zones)
        self.machines: list[Member] = []
        self.nodes: dict[Core, NodeServer] = {}
        self.coordinators: dict[Core, CoordinatorServer] = {}
        self.clients: dict[Core, AsyncClient] = {}
        self.keys: list[bytes] = []
        self.value = b""
        members = [member_of(index, name, zones) for index in range(machines)]
        self._start_nodes(members, view_after_joins(self.config, members[founders or machines :]))
        self._start_coordinators(self.machines[: pool or None])
        model.wait_until(self._is_connected, "the members to connect")

    @property
    def members(self) -> dict[Core, NodeServer | CoordinatorServer]:
        """The members that are running."""
        members = self.nodes | self.coordinators
        return {core: server for core, server in members.items() if not core.is_suspended}

    @property
    def placement(self) -> Placement:
        return next(iter(self.nodes.values())).placement

    def connect(self, machines: Iterable[Member], own_hosts: bool = False) -> None:
        """Start a client on each of `machines`, or on a host of its own in that machine's zone."""
        suffix, seeds = "-client" if own_hosts else "", seeds_of(self.placement.view)
        cores = [self.model.spawn(CLIENT, one.machine + suffix, one.zone) for one in machines]
        clients = self.model.gather((core, open_client(seeds)) for core in cores)
        self.clients.update(zip(cores, clients, strict=True))

    def fill(self, keys_each: int = KEYS_PER_MACHINE, value_bytes: int = VALUE_BYTES) -> None:
        """Store `keys_each` keys for each machine, through a client that is then closed."""
        self.keys, self.value = keys_for(len(self.machines), keys_each), bytes(value_bytes)

        async def put_all() -> None:
            client = await open_client(seeds_of(self.placement.view))
            await client.put_many(dict.fromkeys(self.keys, self.value), w=self.config.settings.n)
            await client.close()

        first = self.machines[0]
        self.model.gather([(self.model.spawn("loader", first.machine, first.zone), put_all())])

    def processes_on(self, machine: Member) -> list[Core]:
        return [core for core in self.model.processes if core.host == machine.machine]

    def add_machines(self, count: int) -> None:
        """Start a node and a coordinator on each of `count` new machines. They own nothing yet."""
        have = len(self.machines)
        new = [member_of(have + index, self.config.name, self.zones) for index in range(count)]
        self._start_nodes(new, self.placement.view)
        self._start_coordinators(new)

    def rebalance(self) -> None:
        """Request the moves that the planner chooses, as `node add` does, and wait for them."""
        moves = rebalance_moves(self.placement)
        self._publish(self.placement.with_transfer_requests(moves.items(), bytes(14)))
        servers = self.members.values()
        self.model.wait_until(
            lambda: not any(server.placement.under_way for server in servers), "the moves", 600.0
        )

    def _start_nodes(self, members: Sequence[Member], view: View) -> None:
        is_new, work = not self.nodes, {}
        for one in members:
            core = self.model.spawn(NODE, one.machine, one.zone)
            folder = f"/{one.machine}"
            work[core] = open_node(self.config, [SECRET], one, folder, core.host, view, is_new)
        self.nodes.update(zip(work, self.model.gather(work.items()), strict=True))
        self.machines += members
        self._publish_records()

    def _start_coordinators(self, beside: Sequence[Member]) -> None:
        view, work = self.placement.view, {}
        names = {machine: name for name, machine in default_pool(self.machines).items()}
        for one in beside:
            core, name = self.model.spawn(COORDINATOR, one.machine, one.zone), names[one.machine]
            work[core] = open_coordinator(
                self.config, [SECRET], name, core.host, view, zone=one.zone, machine=one.machine
            )
        self.coordinators.update(zip(work, self.model.gather(work.items()), strict=True))
        self._publish_records()

    def _publish_records(self) -> None:
        self._publish(View().with_records(server.record for server in self.members.values()))

    def _publish(self, view: View) -> None:
        """Give `view` to all members, as commands do through Ray."""

        async def learn(server: NodeServer | CoordinatorServer) -> None:
            server.learn(view)

        self.model.gather((core, learn(server)) for core, server in self.members.items())

    def _is_connected(self) -> bool:
        return all(peer.connected for one in self.members.values() for peer in one.peers.values())
