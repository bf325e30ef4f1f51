"""Run a whole cluster in one process without Ray, in virtual time or over real sockets.

`run` runs a test's coroutine with simulated connections, threads and time, but real log files.
`run_for_real` uses real time, threads and sockets. `in_both_ways` parametrizes a test over both.

Killing a node aborts its connections and closes its listener, which peers cannot tell from a
SIGKILL. Its log keeps all that was written, as the page cache would. Power failures are not
simulated, so fsync is skipped (see `Powered`).
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Coroutine, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.health import problems
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member, partition_of
from dynamo_ray.core.pace import NEVER
from dynamo_ray.core.settings import Settings
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator.server import CoordinatorServer, open_coordinator
from dynamo_ray.server.node.server import NodeServer, open_node
from dynamo_ray.sim.virtual.network import Network
from dynamo_ray.sim.virtual.patching import simulated
from dynamo_ray.sim.virtual.world import World
from dynamo_ray.storage import disk as disks
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.wire.event_loop import new_event_loop
from dynamo_ray.wire.keys import Credentials, client_credentials, client_token

HOST = "127.0.0.1"


class Powered(RealDisk):
    """A real directory whose syncs skip the fsync system call.

    These tests never lose power, so they could not observe an fsync. All nodes share one disk,
    whose speed would otherwise decide whether timeouts are met. tests/storage checks that a sync
    reaches the disk, and the simulator covers power loss.
    """

    def sync(self, path: str) -> None:
        if path not in self._open and not self.exists(path):
            super().sync(path)  # which fails

    def sync_dir(self, path: str) -> None:
        if path and not self.exists(path):
            super().sync_dir(path)


def _powered(folder: Path) -> Powered:
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    return Powered(folder)


# Applies to every server that this process opens.
disks.disk_at = _powered


class Loopback:
    """A cluster whose storage nodes and coordinators all run in the current event loop."""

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

    async def __aenter__(self) -> Loopback:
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
        alive = {server.me for server in self.nodes.values()}
        servers: list[Any] = [*self.coordinators.values(), *self.nodes.values()]
        checks = [server.disk_check for server in self.nodes.values()]
        return all(one.may_serve and not one.unheard & alive for one in checks) and all(
            node in server.peers
            and server.peers[node].connected
            and node not in server.detector.suspected
            for server in servers
            for node in alive
            if node != server.me
        )

    async def start_node(self, name: str, first_start: bool = True) -> NodeServer:
        member = self.config.member(name)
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

    async def end_coordinator(self, name: str, timeout_s: float = 5.0) -> None:
        """Stop a coordinator gracefully, as when the pool shrinks."""
        server = self.coordinators[name]
        await server.leave(timeout_s)
        await server.close()
        del self.coordinators[name]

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

    def hang(self, name: str) -> None:
        """Freeze a server as SIGSTOP would, so that its sockets stay open but are not read."""
        for transport in self._transports(name):
            transport.pause_reading()
        listener = (self.nodes.get(name) or self.coordinators[name]).listener
        if listener is not None:
            vars(listener).update(track=_ignore_stranger, on_first_byte=_ignore_stranger)
        if name in self.coordinators:  # a frozen process runs no timers and sends nothing
            vars(self.coordinators[name].ordinary)["perform"] = _do_nothing
            vars(self.coordinators[name])["on_tick"] = _do_nothing
            vars(self.coordinators[name].exact)["perform"] = _do_nothing
            vars(self.coordinators[name].watches)["perform"] = _do_nothing
            vars(self.coordinators[name].detector)["on_tick"] = _suspect_no_node

    def wake(self, name: str) -> None:
        """Resume a frozen server as SIGCONT would, so that it handles the queued messages."""
        for transport in self._transports(name):
            if not transport.is_closing():
                transport.resume_reading()
        listener = (self.nodes.get(name) or self.coordinators[name]).listener
        if listener is not None:
            vars(listener).pop("track", None)
            vars(listener).pop("on_first_byte", None)
        if name in self.coordinators:
            vars(self.coordinators[name].ordinary).pop("perform", None)
            vars(self.coordinators[name]).pop("on_tick", None)
            vars(self.coordinators[name].exact).pop("perform", None)
            vars(self.coordinators[name].watches).pop("perform", None)
            vars(self.coordinators[name].detector).pop("on_tick", None)

    def _transports(self, name: str) -> list[Any]:
        server = self.nodes.get(name) or self.coordinators[name]
        listening = list(server.listener.connections) if server.listener else []
        dialled = [peer.connection for peer in server.peers.values() if peer.connection]
        return [connection._transport for connection in [*listening, *dialled]]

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

    async def compared(self) -> None:
        """Wait until no anti-entropy exchange is running or pending at any node."""
        await until(self._is_compared)

    def _is_compared(self) -> bool:
        """Return whether all anti-entropy is done, including that due after a peer's downtime."""
        rounds = [server.node.background.rounds for server in self.nodes.values()]
        others = [other for one in rounds for other in one._others.values()]
        return not any(one._running for one in rounds) and all(
            not other.queue and NEVER not in other.led.values() for other in others
        )

    async def healthy(self) -> None:
        """Wait until the running members report no problem."""
        servers: dict[str, Any] = {**self.nodes, **self.coordinators}
        await until(
            lambda: (
                not problems({n: {"state": "up", **one.summary()} for n, one in servers.items()})
            )
        )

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


def _do_nothing(*effects: Any) -> None:
    pass


def _suspect_no_node(now: float) -> frozenset[bytes]:
    """Replace a failure detector's tick with one that suspects no node."""
    return frozenset()


def _ignore_stranger(stranger: Any, *_: Any) -> None:
    """Leave a new connection unread, as if only the kernel had accepted it.

    The pause is deferred because the transport starts reading after this call returns.
    """
    if hasattr(stranger, "transport"):
        asyncio.get_running_loop().call_soon(stranger.transport.pause_reading)


async def _cut(server: Any) -> None:
    server._closing = True
    # A dead process does not notice that its connections close.
    if isinstance(server, CoordinatorServer):
        vars(server.ordinary)["perform"] = vars(server.exact)["perform"] = _do_nothing
        vars(server.watches)["perform"] = _do_nothing
        server.add_ons.redis.serve(None)
    else:
        server.perform = _do_nothing
    for task in tuple(server._tasks):
        task.cancel()
    for peer in server.peers.values():
        peer.close()
    for connection in tuple(server.listener.connections):
        connection.abort()
    await server.listener.close()


async def until(condition: Any, timeout_s: float = 60.0) -> None:
    deadline = asyncio.get_running_loop().time() + timeout_s
    while not condition():
        if asyncio.get_running_loop().time() > deadline:
            raise TimeoutError(f"not within {timeout_s:g} s: {condition}")
        await asyncio.sleep(0.01)


def is_in_thread() -> bool:
    """Return whether the caller runs outside an event loop."""
    return asyncio._get_running_loop() is None


def rest(seconds: float) -> None:
    """Block the calling thread for `seconds` of virtual or real time."""
    runtime.Event().wait(seconds)


class Gate:
    """An event for threads that, unlike `runtime.Event`, can be created before `run` starts."""

    def __init__(self) -> None:
        self._is_set = True

    def set(self) -> None:
        self._is_set = True

    def clear(self) -> None:
        self._is_set = False

    def wait(self) -> None:
        while not self._is_set:
            rest(0.001)


def leap(seconds: float) -> None:
    """Advance the monotonic time of the simulated process without affecting its timers."""
    process: Any = asyncio.get_running_loop()
    process.monotonic_offset_s += seconds


def run(work: Coroutine[Any, Any, Any], timeout_s: float = 3600.0) -> Any:
    """Run a test's coroutine in a simulated process. The timeout is in virtual seconds."""
    world = World(1)
    with simulated(world, None):
        process = Network(world).join(world.process("test", HOST))
        process.use_inline_serving()
        try:
            result = world.call(process, work, timeout_s)
            world.call(process, _cancel_remaining_tasks())
            return result
        finally:
            world.close()


async def _cancel_remaining_tasks() -> None:
    """Cancel all tasks that the test left running, as asyncio.run does."""
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)


def run_for_real(work: Coroutine[Any, Any, Any], timeout_s: float = 280.0) -> Any:
    """Run a test's coroutine on the members' loop, with real sockets, threads and clocks."""

    async def bounded() -> Any:
        return await asyncio.wait_for(work, timeout_s)

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(bounded())


in_both_ways = pytest.mark.parametrize(
    "run", [run, run_for_real], ids=["in virtual time", "over real sockets"]
)


class Threaded:
    """An in-process cluster that runs in a background thread, for tests of synchronous code."""

    def __init__(self, folder: Path, **options: Any) -> None:
        self.loop = new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self._thread.start()
        self.cluster = Loopback(folder, **options)

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(280)

    def __enter__(self) -> Threaded:
        self.run(self.cluster.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        self.run(self.cluster.__aexit__())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(5)
        self.loop.close()

    @property
    def address(self) -> list[str]:
        return [f"{host}:{port}" for host, port in self.cluster.addresses]
