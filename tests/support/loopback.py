"""Run a whole cluster in one process without Ray, in virtual time or over real sockets.

`run` runs a test's coroutine with simulated connections, threads and time, but real log files.
`run_for_real` uses real time, threads and sockets. `in_both_ways` parametrizes a test over both.
"""

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.core.membership.health import problems
from dynamo_ray.core.pace import NEVER
from dynamo_ray.process import runtime
from dynamo_ray.sim.virtual.network import Network
from dynamo_ray.sim.virtual.patching import simulated
from dynamo_ray.sim.virtual.world import World
from dynamo_ray.storage import disk as disks
from dynamo_ray.testing import loopback
from dynamo_ray.testing.loopback import HOST, do_nothing, until
from dynamo_ray.wire.event_loop import new_event_loop

# Applies to every server that this process opens.
disks.disk_at = loopback.powered_disk_at


class Loopback(loopback.Loopback):
    """Adds the faults and checks that only the tests of the store itself need."""

    async def end_coordinator(self, name: str, timeout_s: float = 5.0) -> None:
        """Stop a coordinator gracefully, as when the pool shrinks."""
        server = self.coordinators[name]
        await server.leave(timeout_s)
        await server.close()
        del self.coordinators[name]

    def hang(self, name: str) -> None:
        """Freeze a server as SIGSTOP would, so that its sockets stay open but are not read."""
        for transport in self._transports(name):
            transport.pause_reading()
        listener = (self.nodes.get(name) or self.coordinators[name]).listener
        if listener is not None:
            vars(listener).update(track=_ignore_stranger, on_first_byte=_ignore_stranger)
        if name in self.coordinators:  # a frozen process runs no timers and sends nothing
            vars(self.coordinators[name].ordinary)["perform"] = do_nothing
            vars(self.coordinators[name])["on_tick"] = do_nothing
            vars(self.coordinators[name].exact)["perform"] = do_nothing
            vars(self.coordinators[name].watches)["perform"] = do_nothing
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


def _suspect_no_node(now: float) -> frozenset[bytes]:
    """Replace a failure detector's tick with one that suspects no node."""
    return frozenset()


def _ignore_stranger(stranger: Any, *_: Any) -> None:
    """Leave a new connection unread, as if only the kernel had accepted it.

    The pause is deferred because the transport starts reading after this call returns.
    """
    if hasattr(stranger, "transport"):
        asyncio.get_running_loop().call_soon(stranger.transport.pause_reading)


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
    "run",
    [run, pytest.param(run_for_real, marks=pytest.mark.extended)],
    ids=["in virtual time", "over real sockets"],
)


class Threaded(loopback.Threaded):
    def __init__(self, folder: Path, **options: Any) -> None:
        super().__init__(Loopback(folder, **options), new_event_loop)

    @property
    def address(self) -> list[str]:
        return [f"{host}:{port}" for host, port in self.cluster.addresses]
