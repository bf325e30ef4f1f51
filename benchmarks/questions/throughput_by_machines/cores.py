"""Virtual time in which each process has a processor core of its own.

A process runs one iteration of its event loop at a time. During the iteration, the clock runs ahead
by what the meter charges. Then it is set back, so that other processes can use the same interval.
Input that arrives while a core is busy waits, and is then read in one piece, as from a real socket.
"""

import asyncio
import gc
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from random import Random
from types import SimpleNamespace
from typing import Any, TypeVar

from benchmarks.questions.throughput_by_machines.meters import (
    CLIENT,
    COORDINATOR,
    NODE,
    ROLES,
    Meter,
)
from benchmarks.questions.throughput_by_machines.network import (
    SAME_ZONE_S,
    Chunk,
    CoreStream,
    ZonedNetwork,
)
from dynamo_ray.native import module
from dynamo_ray.sim.virtual.computers import Computer
from dynamo_ray.sim.virtual.patching import simulated
from dynamo_ray.sim.virtual.world import BOOTED_S, Process, ScheduledCall, World
from dynamo_ray.storage.codec import warm_up

T = TypeVar("T")
CHECK_S = 0.0005  # how often `wait_until` checks its condition


class ModelError(RuntimeError):
    """Raised if a simulated process fails, or an expected event does not happen."""


@dataclass
class Usage:
    busy_s: float = 0.0
    longest_stall_s: float = 0.0  # the longest iteration of the event loop
    for_clients_s: float = 0.0  # the steps that read from a client
    writes: int = 0  # to sockets


class Model(World):
    processes: list[Core]

    def __init__(self, seed: int, between_zones_s: float) -> None:
        super().__init__(seed)
        self.network = ZonedNetwork(self, between_zones_s)
        self.computers: dict[str, Computer] = {}
        self.meter: Meter | None = None  # without one, work takes no time
        self.iterating: Core | None = None

    def spawn(self, role: str, host: str, zone: str) -> Core:
        """Return a new process. Its work is free unless `role` is one of ROLES."""
        if host not in self.computers:
            self.computers[host] = Computer(self, host)
            self.network.zones[host] = zone
        core = Core(self, role, host)
        self.processes.append(core)
        self.network.join(core)
        return core

    def wait_until(self, is_done: Callable[[], bool], what: str, timeout_s: float = 60.0) -> None:
        deadline = self.now + timeout_s
        with self.meter.running() if self.meter else nullcontext():
            while not is_done():
                self.run(CHECK_S)
                gc.collect(0)
                if self.problems:
                    raise ModelError(self.problems[0])
                if self.now > deadline:
                    raise ModelError(f"waited {timeout_s:g} virtual seconds for {what}")

    def wait(self, seconds: float) -> None:
        end = self.now + seconds
        self.wait_until(lambda: self.now >= end, "time to pass", seconds + 1)

    def gather(self, work: Iterable[tuple[Core, Coroutine[Any, Any, T]]]) -> list[T]:
        """Run coroutines at the same time, each in its process, and return their results."""
        return self.results([self.start(core, coroutine) for core, coroutine in work])

    def results(self, tasks: list[asyncio.Task[T]]) -> list[T]:
        for task in tasks:
            self.wait_until(task.done, str(task.get_coro()))
        return [task.result() for task in tasks]

    def reset_usage(self) -> None:
        for core in self.processes:
            core.usage = Usage()

    def usage_of(self, *roles: str) -> list[Usage]:
        return [core.usage for core in self.processes if core.role in roles and not core.is_dead]

    # ---- what differs from the simulator

    def soon(self, process: Any, callback: Any, *args: Any, context: Any = None) -> ScheduledCall:
        entry = ScheduledCall(process, callback, args, context)
        if process is None:
            self._ready.append(entry)
        else:
            process.ready.append(entry)
            process.wake()
        return entry

    def _run(self, entry: Any) -> None:
        if entry.process is not None:
            entry.process.ready.append(entry)
            entry.process.wake()
        elif entry.callback is not None:
            entry.callback(*entry.args)

    def block(self, predicate: Callable[[], bool], timeout_s: float | None = None) -> bool:
        core, self.iterating = self.iterating, None
        before = self.meter.reading() if self.meter else 0.0
        try:
            return super().block(predicate, timeout_s)
        finally:
            self.iterating = core
            if core and self.meter:  # other processes did this work
                core.step_reading += self.meter.reading() - before


class Core(Process):
    world: Model

    def __init__(self, model: Model, role: str, host: str) -> None:
        super().__init__(model, f"{role} {len(model.processes)} on {host}", host)
        self.role = role
        self.monotonic_offset_s = BOOTED_S + Random(host).random()  # a machine has one clock
        self.usage = Usage()
        self.ready: deque[ScheduledCall] = deque()
        self.readable: dict[CoreStream, None] = {}
        self.step_reading = 0.0  # of the meter, when the current step began
        self.written: list[tuple[CoreStream, Chunk]] = []  # in the current step
        self._output: dict[CoreStream, list[Chunk]] = {}
        self._must_flush = self._is_awake = False
        self._free_at = 0.0
        self.clock_s, self.clock_ms = 0.0, 0  # monotonic and wall time, when the step began
        if role in (NODE, COORDINATOR) and (compiled := module()) is not None:
            # A real inline server calls no Python for the time, so these make no call to charge.
            clocks = (partial(getattr, self, name) for name in ("clock_s", "clock_ms"))
            self.inline_server = compiled.InlineServer(*clocks)

    def call_unless_postponed(
        self, due: float, postponed: Callable[[], float | None], callback: Callable[[], None]
    ) -> SimpleNamespace:
        """Set a timer that does not end inline serving, as `InlineLoop` does."""
        timer = SimpleNamespace()

        def check() -> None:
            if (later := postponed()) is None:
                timer.cancel = self.call_soon(callback).cancel
            else:
                timer.cancel = self.call_at(later, check).cancel

        check.is_served_inline = True
        timer.cancel = self.call_at(due, check).cancel
        return timer

    def wake(self) -> None:
        if not self._is_awake and not self.is_suspended:
            self._is_awake = True
            self.world.at(max(self.world.now, self._free_at), None, self._iterate)

    def send(self, stream: CoreStream, chunk: Chunk) -> None:
        """Queue output of Python code, which leaves when the current step has ended."""
        self.written += [(stream, chunk)]
        self._must_flush = True
        if self.world.iterating is not self:
            self._collect()
            self._flush(None)

    def _run_due(self) -> None:
        super()._run_due()
        self.wake()

    def _iterate(self) -> None:
        """Read all readable sockets, then run the callbacks that are ready."""
        if self.is_suspended:
            self._is_awake = False
            return
        model, began = self.world, self.world.now
        meter = model.meter if self.role in ROLES else None
        model.enter(self)
        model.iterating = self
        model.now += meter.prices.poll_s if meter else 0.0
        readable, self.readable = self.readable, {}
        callbacks = len(self.ready)
        for stream, following in pairwise([*readable, None]):
            before, size = model.now, stream.unread_bytes
            self._step(meter, *stream.next_read(following), size)
            if stream.other.process.role == CLIENT:
                self.usage.for_clients_s += model.now - before
        self._flush(meter)
        for _ in range(callbacks):
            self._step(meter, model.execute, self.ready.popleft(), 0)
        self._flush(meter)
        self.usage.busy_s += model.now - began
        self.usage.longest_stall_s = max(self.usage.longest_stall_s, model.now - began)
        self._free_at, self._is_awake = model.now, False
        model.now, model.iterating = began, None
        if self.ready or self.readable:
            self.wake()

    def _step(self, meter: Meter | None, act: Callable[[T], None], on: T, read_bytes: int) -> None:
        if self.inline_server is not None:
            self.clock_s, self.clock_ms = self.uptime_s(), int(1000 * self.wall_s())
        self.step_reading = meter.reading() if meter else 0.0
        act(on)
        work = meter.reading() - self.step_reading if meter else 0.0
        size = read_bytes + self._collect() if self.written else read_bytes
        if meter:
            self.world.now += meter.cost_s(self.role, work, size)
            self.world.now += meter.prices.receive_s if read_bytes else 0.0
        # A coordinator's inline server writes only after it has read all sockets
        # (native/loop/poller.c).
        if self._output and (self._must_flush or self.role != COORDINATOR):
            self._flush(meter)

    def _collect(self) -> int:
        """Add what has been written to the output of each socket, and return its size."""
        written, self.written, size = self.written, [], 0
        for stream, chunk in written:
            self._output.setdefault(stream, []).append(chunk)
            size += len(chunk) if type(chunk) is bytes else 0
        return size

    def _flush(self, meter: Meter | None) -> None:
        output, self._output, self._must_flush = self._output, {}, False
        for stream in output:
            self.usage.writes += 1
            self.world.now += meter.prices.send_s if meter else 0.0
            stream.transmit(output[stream])


@contextmanager
def new_model(seed: int = 1, between_zones_s: float = SAME_ZONE_S) -> Iterator[Model]:
    """Run dynamo_ray in a new model. `between_zones_s` is the time of a round trip."""
    warm_up()
    model = Model(seed, between_zones_s)
    gc.collect()
    gc.disable()  # or one process would pay for the garbage of all
    logging.disable(logging.WARNING)
    try:
        with simulated(model, model.computers):
            try:
                yield model
            finally:
                for core in model.processes:
                    core.on_end.clear()  # closing each process's connections takes quadratic time
                model.close()
    finally:
        logging.disable(logging.NOTSET)
        gc.enable()
