"""Patches dynamo_ray to use simulated clocks, randomness, threads, connections and disks."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from random import Random
from typing import Any, NoReturn
from unittest.mock import patch
from weakref import WeakKeyDictionary

from dynamo_ray.client import arguments
from dynamo_ray.process import runtime
from dynamo_ray.server import host, process_metrics
from dynamo_ray.server.node import housekeeping, recovery_memory, synced_appends
from dynamo_ray.sim.virtual.computers import Computer, open_folder
from dynamo_ray.sim.virtual.sync_thread import SimulatedSyncThread
from dynamo_ray.sim.virtual.threads import Answer, Event, Lock, call_in_loop
from dynamo_ray.sim.virtual.world import EPOCH_S, Executor, KilledError, Process, World
from dynamo_ray.storage import disk as disks
from dynamo_ray.wire import flush_scheduler
from dynamo_ray.wire.tls import encryption

MEMORY_BYTES = 4 << 30
RESIDENT_BYTES = 64 << 20


class Patches(ExitStack):
    """Monkey patches that are undone at the end of a `with` block."""

    def set(self, where: Any, **replacements: Any) -> None:
        self.enter_context(patch.multiple(where, **replacements))

    def wrap(self, where: Any, name: str) -> Callable[[Callable[..., Any]], None]:
        """Return a decorator that patches `where.name` to call `decorated(original, *args)`."""
        original = getattr(where, name)

        def install(wrapper: Callable[..., Any]) -> None:
            self.set(where, **{name: lambda *args, **named: wrapper(original, *args, **named)})

        return install


@contextmanager
def simulated(world: World, computers: dict[str, Computer] | None) -> Iterator[None]:
    """Patch dynamo_ray to run in the simulated `world` for the duration of a `with` block.

    Files are stored on the simulated disks of `computers`, or on the real disk if that is None.
    """
    arguments._put_ids.clear()
    with Patches() as patches:
        patches.callback(arguments._put_ids.clear)
        patches.set(runtime, **_runtime(world))
        patches.set(host, memory=lambda: MEMORY_BYTES, resident=lambda: RESIDENT_BYTES)
        patches.set(housekeeping, resident=lambda: RESIDENT_BYTES)
        patches.set(recovery_memory, resident=lambda: 0)
        # The resource usage of the real process would make runs non-deterministic.
        patches.set(process_metrics.ProcessMetrics, metrics=lambda self: {})
        patches.set(process_metrics, _started_at=lambda: EPOCH_S)
        # The unsent output of a killed process would keep its event loop in this table for ever.
        patches.set(flush_scheduler, _schedulers=WeakKeyDictionary())
        patches.set(encryption, _known={})
        patches.set(
            synced_appends, new_thread=lambda _, log: SimulatedSyncThread(_running(world), log)
        )
        if computers is not None:
            patches.set(disks, disk_at=lambda path: open_folder(computers, _running(world), path))
            patches.set(disks, boot_id=lambda: computers[_running(world).host].boot_id())
            patches.set(runtime, end_process=partial(_end_process, world))
        yield


def _runtime(world: World) -> dict[str, Any]:
    threads = world.threads

    def uptime_s() -> float:
        process = world.current
        return world.now if process is None else process.uptime_s()

    def wall_s() -> float:
        process = world.current
        return EPOCH_S + world.now if process is None else process.wall_s()

    def rng() -> Random:
        return world.stream("nobody") if world.current is None else world.current.rng

    async def connect(host: str, port: int) -> Any:
        process = _running(world)
        return await process.network.connect(process, host, port)

    return {
        "monotonic": uptime_s,
        "uptime_s": uptime_s,
        "wall_s": wall_s,
        "wall_ms": lambda: int(wall_s() * 1000),
        "thread_s": lambda: 0.0,
        "thread_times_s": lambda: (0.0, 0.0),
        "random_bytes": lambda size: rng().randbytes(size),
        "process_id": lambda: 1 if world.current is None else world.current.pid,
        "rng": rng,
        "call_in_loop": partial(call_in_loop, threads),
        "connect": connect,
        "Executor": lambda *_: Executor(threads),
        "Lock": lambda: Lock(threads),
        "Event": lambda: Event(threads),
        "Answer": lambda: Answer(threads),
    }


def _end_process(world: World, why: str) -> NoReturn:
    process = _running(world)
    world.problems.append(f"{process.name} at {world.now:.6f} s exited with a fatal error: {why}")
    process.kill()
    raise KilledError


def _running(world: World) -> Process:
    assert world.current is not None, "this function must be called from a simulated process"
    return world.current
