"""Runs all members of a cluster in one event loop, without Ray.

Killing a node aborts its connections and closes its listener, which peers cannot tell from a
SIGKILL. Its log keeps all that was written, as the page cache would. Power failures are not
simulated, so fsync is skipped (see `Powered`).
"""

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any, Self, TypeVar

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member, partition_of
from dynamo_ray.core.settings import Settings
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator.server import CoordinatorServer, open_coordinator
from dynamo_ray.server.node.server import NodeServer, open_node
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.wire.keys import Credentials, client_credentials, client_token

T = TypeVar("T")
HOST = "127.0.0.1"
CALL_S = 280.0  # only ends a wait for a loop that hangs


class Powered(RealDisk):
    """A real directory whose syncs skip the fsync system call.

    Tests never lose power, so they could not observe an fsync. All nodes share one disk,
    whose speed would otherwise decide whether timeouts are met.
    """

    def sync(self, path: str) -> None:
        if path not in self._open and not self.exists(path):
            super().sync(path)  # which fails

    def sync_dir(self, path: str) -> None:
        if path and not self.exists(path):
            super().sync_dir(path)


def powered_disk_at(folder: Path) -> Powered:
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    return Powered(folder)


class Loopback:
    """A cluster whose storage nodes and coordinators all run in the current event loop.

    `nodes` and `coordinators` hold the running members by name. Each node has its data directory
    in `folder`. `_pool` names all coordinators, and `_clients` are closed at the end.
    """

    def __init__(
        self,
        folder: Path,
        nodes: int = 5,
        coordinators: int = 2,
        settings: Settings | None = None,
        zones: tuple[str, ...] = (),
    ) -> None:
        self.folder = folder
        self.secrets = [os.urandom(32)]
        members = tuple(
            Member(os.urandom(8), f"n{i + 1}", zones[i % len(zones)] if zones else "")
            for i in range(nodes)
        )
        self.config = ClusterConfig(os.urandom(16), "loopback", settings or Settings(), members)
        self.deployment_id = os.urandom(8)  # each Loopback stands for a Ray cluster of its own
        self.nodes: dict[str, NodeServer] = {}
        self.coordinators: dict[str, CoordinatorServer] = {}
        self._pool = [f"c{i + 1}" for i in range(coordinators)]
        self._clients: list[AsyncClient] = []

    @property
    def deployed(self) -> ClusterConfig:
        return replace(self.config, deployment_id=self.deployment_id)

    @property
    def token(self) -> str:
        return client_token(self.secrets[0])

    @property
    def credentials(self) -> Credentials:
        return client_credentials(self.token)

    @property
    def addresses(self) -> list[tuple[str, int]]:
        records = [server.record for server in self.coordinators.values()]
        return [(record.host, record.port) for record in records if record is not None]

    def view(self) -> View:
        servers = [*self.nodes.values(), *self.coordinators.values()]
        return View().with_records(server.record for server in servers if server.record is not None)

    async def __aenter__(self) -> Self:
        await self.start_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        for client in self._clients:
            await client.close(0.1)
        await self.stop_all()

    async def settled(self) -> None:
        """Wait until every running server is connected to every running node and suspects none."""
        await until(self._is_settled)

    def _is_settled(self) -> bool:
        for name, server in self._servers().items():
            reached = {one.me for one in self._reached_by(name)} - {server.me}
            connected = {node for node, peer in server.peers.items() if peer.connected}
            if not reached <= connected - server.detector.suspected:
                return False
            if isinstance(server, NodeServer):
                if not server.disk_check.may_serve or server.disk_check.unheard & reached:
                    return False
        return True

    def _servers(self) -> dict[str, NodeServer | CoordinatorServer]:
        return {**self.nodes, **self.coordinators}

    def _reached_by(self, name: str) -> list[NodeServer]:
        """Return the running nodes that the network lets a member reach."""
        return list(self.nodes.values())

    def _member(self, name: str) -> Member:
        return self.config.member(name)

    async def start_node(self, name: str, first_start: bool = True) -> NodeServer:
        member = self._member(name)
        folder = str(self.folder / name)
        server = await open_node(
            self.deployed, self.secrets, member, folder, HOST, self.view(), first_start
        )
        self.nodes[name] = server
        return server

    async def start_coordinator(self, name: str) -> CoordinatorServer:
        server = await open_coordinator(self.deployed, self.secrets, name, HOST, self.view())
        self.coordinators[name] = server
        return server

    async def kill_node(self, name: str) -> None:
        """Stop a node as SIGKILL would, without an fsync and without notifying its peers."""
        server = self.nodes.pop(name)
        if snapshot := server._registers.snapshots.running:
            snapshot.is_killed = True  # before `_cut` cancels it, so that its files remain
        await _cut(server)
        server._exact_keys._registers.abandon()
        server.abandon()

    async def kill_coordinator(self, name: str) -> None:
        await _cut(self.coordinators.pop(name))

    async def kill_all(self) -> None:
        """Kill all coordinators and nodes. Data that was written to their logs survives."""
        for name in tuple(self.coordinators):
            await self.kill_coordinator(name)
        for name in tuple(self.nodes):
            await self.kill_node(name)

    async def stop_all(self) -> None:
        """Stop all coordinators and nodes gracefully."""
        servers: list[Any] = [*self.coordinators.values(), *self.nodes.values()]
        await asyncio.gather(*(server.close() for server in servers))
        self.coordinators.clear()
        self.nodes.clear()

    async def start_all(self) -> None:
        """Start all members that are not running, and wait until they are connected."""
        for member in self.config.members:
            if member.name not in self.nodes:
                await self.start_node(member.name)
        for server in self.nodes.values():
            server.learn(self.view())
        for name in self._pool:
            if name not in self.coordinators:
                await self.start_coordinator(name)
        await self.settled()

    async def connect(self, nodes_too: bool = False, **options: Any) -> AsyncClient:
        """Connect a client through the coordinators, and also through the nodes if `nodes_too`."""
        seeds = self.addresses
        if nodes_too:
            seeds += [(record.host, record.port) for record in self.view().nodes().values()]
        session = Session(seeds, client_credentials(self.token))
        await session.open(5.0)
        client = AsyncClient(session).with_options(**options)
        self._clients.append(client)
        return client

    def states_of(self, key: bytes) -> dict[str, bytes | None]:
        """Return each running node's state of the key, by node name."""
        partition = partition_of(key, self.config.settings.partitions)
        return {
            name: server.node.replica.maps[partition].get(key)
            for name, server in self.nodes.items()
        }

    def differing(self, keys: Iterable[bytes]) -> list[bytes]:
        """Return the keys whose states differ between their owners."""
        differing = []
        for key in keys:
            states = self.states_of(key)
            if len({states.get(owner) for owner in self.owners_of(key)}) > 1:
                differing.append(key)
        return differing

    def hints(self) -> int:
        """Return the number of hinted copies in the whole cluster."""
        kept = [server.node.replica.hints for server in self.nodes.values()]
        return sum(hints.count_for(owner) for hints in kept for owner in hints.owners())

    def owners_of(self, key: bytes) -> list[str]:
        ring = self.config.ring()
        names = {member.node: member.name for member in self.config.members}
        partition = partition_of(key, self.config.settings.partitions)
        return [names[node] for node in ring.owners(partition)]


def do_nothing(*effects: Any) -> None:
    pass


async def _cut(server: Any) -> None:
    server._closing = True
    # A dead process does not notice that its connections close.
    if isinstance(server, CoordinatorServer):
        vars(server.ordinary)["perform"] = vars(server.exact)["perform"] = do_nothing
        vars(server.watches)["perform"] = do_nothing
        server.add_ons.redis.serve(None)
    else:
        server.perform = do_nothing
    for task in tuple(server._tasks):
        task.cancel()
    for peer in server.peers.values():
        peer.close()
    for connection in tuple(server.listener.connections):
        connection.abort()
    await server.listener.close()


async def until(condition: Callable[[], object], timeout_s: float = 60.0) -> None:
    deadline = asyncio.get_running_loop().time() + timeout_s
    while not condition():
        if asyncio.get_running_loop().time() > deadline:
            raise TimeoutError(f"not within {timeout_s:g} s: {condition}")
        await runtime.sleep(0.01)


class Threaded:
    """Runs `cluster` in the event loop `loop` of a background thread, during a `with` block."""

    def __init__(
        self, cluster: Loopback, new_loop: Callable[[], asyncio.AbstractEventLoop]
    ) -> None:
        self.cluster = cluster
        self.loop = new_loop()
        self._thread = threading.Thread(target=self._serve, name="dynamo_ray-testing", daemon=True)
        self._thread.start()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(CALL_S)

    def __enter__(self) -> Self:
        try:
            self.run(self.cluster.__aenter__())
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.run(self.cluster.__aexit__())
        finally:
            self.loop.call_soon_threadsafe(self.loop.stop)
            self._thread.join(5)

    def _serve(self) -> None:
        # The runner ends the remaining tasks and the loop's threads, and closes the loop.
        with asyncio.Runner(loop_factory=lambda: self.loop):
            self.loop.run_forever()
