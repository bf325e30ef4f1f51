"""Virtual time for asyncio programs: a scheduler, and one event loop for each simulated process.

The callbacks, timers and threads of all processes share one queue. `World` runs them one at a time,
in an order that depends only on the seed. `Process.kill` behaves like SIGKILL: no further callback
of the process runs, no coroutine is cancelled, and no `finally` block runs.

Each thread is a greenlet, so it can be suspended anywhere. It is suspended for a random time at
every disk call, and whenever it waits for a lock. Meanwhile, event loops and other threads run.
Different seeds therefore try different interleavings, and a seed that finds a race reproduces it.
"""

# mypy: disable-error-code="override"
import asyncio
import heapq
from asyncio import events
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from math import ulp
from random import Random
from struct import Struct
from typing import Any, Protocol, TypeVar
from zlib import crc32

from greenlet import getcurrent, greenlet  # type: ignore[import-untyped]

from dynamo_ray.native import module
from dynamo_ray.process import runtime
from dynamo_ray.sim.virtual.clocks import MachineClocks
from dynamo_ray.sim.virtual.times import EPOCH_MS, MILLISECOND

T = TypeVar("T")
EPOCH_S = EPOCH_MS / MILLISECOND
BOOTED_S = 1000  # the minimum monotonic time, so that subtracting an interval stays above zero
BLOCK_S_MAX = 3600.0
START_S = 5e-5  # the maximum delay before a thread starts, or resumes after a wait
READ_S = 0.001  # the maximum delay before a process that was paused reads a connection
_TIME = Struct("d")


@dataclass(slots=True, eq=False, repr=False)
class ScheduledCall:
    """A scheduled callback. It also serves as the cancellable handle that asyncio expects."""

    process: Process | None
    callback: Any
    args: Any
    context: Any = None

    def cancel(self) -> None:
        self.callback = self.args = self.context = None

    def cancelled(self) -> bool:
        return self.callback is None


class Timer(ScheduledCall):
    """A callback that is due by its process's monotonic clock, and so waits while that stands."""

    __slots__ = ()


class Connection(Protocol):
    def delay_reading(self, for_s: float, /) -> None: ...


class Arrival(ScheduledCall):
    """A callback for data that reaches a process. It is a method of the connection."""

    __slots__ = ()

    @property
    def connection(self) -> Connection:
        return self.callback.__self__  # type: ignore[no-any-return]


class World:
    """The scheduler and virtual clock of one simulation, which all its processes share.

    seed       determines every random choice, and so the whole run
    now        the virtual time, in seconds
    digest     a checksum of the run so far, which shows whether two runs were identical
    current    the process whose code is running, or None
    processes  the simulated processes
    problems   descriptions of the errors that the processes have reported
    _ready     the callbacks that are due now, in their order
    _timers    a heap of the callbacks that are due later
    """

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now = 0.0
        self.events = 0
        self.digest = 0
        self.current: Process | None = None
        self.processes: list[Process] = []
        self.problems: list[str] = []
        self.clocks: defaultdict[str, MachineClocks] = defaultdict(MachineClocks)
        """The clocks of each host."""
        self._ready: deque[ScheduledCall] = deque()
        self._timers: list[tuple[float, int, ScheduledCall]] = []
        self._count = 0
        self._run_ends = 0.0  # when the innermost `run` returns at the latest
        self._streams: dict[str, Random] = {}
        self._tasks: list[tuple[Process, asyncio.Task[Any]]] = []
        self.threads = Threads(self)

    def stream(self, purpose: str) -> Random:
        """Return the independent, seeded random generator that is named `purpose`."""
        if purpose not in self._streams:
            self._streams[purpose] = Random(f"{self.seed}/{purpose}")
        return self._streams[purpose]

    def add_to_digest(self, content: bytes) -> None:
        """Mix `content` and the current virtual time into the digest that identifies this run."""
        self.digest = crc32(content, crc32(_TIME.pack(self.now), self.digest))

    def soon(
        self, process: Process | None, callback: Any, *args: Any, context: Any = None
    ) -> ScheduledCall:
        """Schedule a callback to run after all callbacks that are already ready."""
        entry = ScheduledCall(process, callback, args, context)
        self._ready.append(entry)
        return entry

    def next(self, callback: Any, *args: Any) -> None:
        """Schedule a callback to run immediately after the current one, ahead of all others."""
        self._ready.appendleft(ScheduledCall(None, callback, args))

    def at(
        self, when: float, process: Process | None, callback: Any, *args: Any, context: Any = None
    ) -> ScheduledCall:
        return self.schedule(when, ScheduledCall(process, callback, args, context))

    def schedule(self, when: float, entry: ScheduledCall) -> ScheduledCall:
        self._count += 1
        heapq.heappush(self._timers, (when, self._count, entry))
        return entry

    def after(
        self, delay_s: float, process: Process | None, callback: Any, *args: Any
    ) -> ScheduledCall:
        return self.schedule(self.now + delay_s, ScheduledCall(process, callback, args))

    @property
    def idle_s(self) -> float:
        """The time until the next callback, or until `run` returns if that is sooner."""
        next_timer = self._timers[0][0] if self._timers else self._run_ends
        return 0.0 if self._ready else max(0.0, min(next_timer, self._run_ends) - self.now)

    def run(self, for_s: float, until: Callable[[], bool] | None = None) -> bool:
        """Run the simulation for `for_s` virtual seconds, or until `until()` returns True."""
        end, before = self.now + for_s, self.current
        outer_end, self._run_ends = self._run_ends, end
        try:
            while True:
                while self._ready:
                    self._run(self._ready.popleft())
                if until is not None and until():
                    return True
                if not self._timers or self._timers[0][0] > end:
                    self.now = end
                    return until is None
                when, _, entry = heapq.heappop(self._timers)
                if entry.callback is not None:
                    if when > self.now:
                        self.now = when
                    self._run(entry)
        finally:
            self._run_ends = outer_end
            self.enter(before)  # do not leave a simulated event loop set as the running loop

    def _run(self, entry: ScheduledCall) -> None:
        process = entry.process
        if process is None or not (process.is_suspended or process.due):
            self.execute(entry)
        elif not process.is_dead:
            process.due.append(entry)

    def execute(self, entry: ScheduledCall) -> None:
        callback, process = entry.callback, entry.process
        if callback is None:
            return
        if process is not self.current:
            self.enter(process)
        self.events += 1
        try:
            if process is not None and not hasattr(callback, "is_served_inline"):
                process.turns += 1
                if process.is_serving_inline:
                    process.end_inline_serving()
                    if entry.callback is None:  # that has cancelled this timer
                        return
            if entry.context is None:
                callback(*entry.args)
            else:
                entry.context.run(callback, *entry.args)
        except KilledError:
            pass
        except Exception as error:
            if process is None:
                raise
            process.call_exception_handler({"message": f"{callback} raised", "exception": error})
        if process is not None and process.callback_s:
            process.work()

    def block(self, predicate: Callable[[], bool], timeout_s: float | None = None) -> bool:
        """Block the caller until `predicate()` returns True. Return False if the timeout expires.

        The rest of the simulation keeps running. If the caller is a callback of a simulated
        process, the event loop of that process is blocked, but its threads are not.
        """
        process = self.current
        if process is not None:
            process.hold("blocked")
        is_in_time = self.run(
            BLOCK_S_MAX if timeout_s is None else timeout_s,
            lambda: predicate() or (process is not None and process.is_dead),
        )
        if process is not None:
            if process.is_dead:
                raise KilledError
            process.release("blocked")
        if not is_in_time and timeout_s is None:
            raise TimeoutError(
                "possible deadlock in the simulation: a blocking call without a timeout was still"
                f" waiting after {BLOCK_S_MAX:g} virtual seconds; the traceback shows the call"
            )
        return is_in_time

    def enter(self, process: Process | None) -> None:
        if process is not self.current:
            self.current = process
            events._set_running_loop(process)

    def process(self, name: str, host: str) -> Process:
        process = Process(self, name, host)  # type: ignore[abstract]
        self.processes.append(process)
        return process

    def freeze(self, host: str) -> Callable[[], None]:
        """Stop a host and all its clocks, as a hypervisor does. Return the function that wakes it.

        Its system clock then stays behind until `clocks[host].correct()`.
        """
        return self._stop(host, is_frozen=True)

    def sleep(self, host: str) -> Callable[[], None]:
        """Stop a host and only its monotonic clock. Return the function that wakes it."""
        return self._stop(host, is_frozen=False)

    def _stop(self, host: str, is_frozen: bool) -> Callable[[], None]:
        clocks, began = self.clocks[host], self.now
        assert not clocks.is_stopped, f"{host} is already frozen or asleep"
        clocks.is_stopped, clocks.is_frozen = True, is_frozen
        processes = [one for one in self.processes if one.host == host]
        for process in processes:
            process.hold("stopped")
        timers = [
            one for one in self._timers if type(one[2]) is Timer and one[2].process in processes
        ]
        taken = {count for _, count, _ in timers}
        self._timers[:] = sorted(one for one in self._timers if one[1] not in taken)
        is_woken = False

        def wake() -> None:
            nonlocal is_woken
            if is_woken:
                return
            is_woken = True
            clocks.on_woken(self.now - began)
            for when, _, entry in sorted(timers):
                self.schedule(when + self.now - began, entry)
            for process in self.processes:
                if process.host == host:
                    process.resume("stopped")

        return wake

    def start(self, process: Process, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        before = self.current
        self.enter(process)
        try:
            task: asyncio.Task[T] = process.create_task(work)
            return task
        finally:
            self.enter(before)

    def call(self, process: Process, work: Coroutine[Any, Any, T], for_s: float = 60.0) -> T:
        """Run a coroutine in `process` and return its result. Raise TimeoutError after `for_s`."""
        task = self.start(process, work)
        if not self.run(for_s, task.done):
            raise TimeoutError(
                f"{work} did not finish within {for_s:g} virtual seconds in process {process.name};"
                " check what it is waiting for, or pass a larger `for_s`"
            )
        return task.result()

    def keep_tasks(self, process: Process) -> None:
        """Keep references to the asyncio tasks of a killed process.

        Otherwise the garbage collector would run their `finally` blocks, which SIGKILL never does.
        """
        tasks = sorted(asyncio.all_tasks(process), key=lambda task: task.get_name())
        self._tasks += [(process, task) for task in tasks]

    def close(self) -> None:
        for process in self.processes:
            process.kill()
        # Python's collector cannot see what the C code has borrowed, so a process that was killed
        # while it served inline would keep the whole run in memory.
        for process in self.processes:
            if process.inline_server is not None:
                self.enter(process)
                with suppress(KilledError):
                    process.inline_server.end()
                self.keep_tasks(process)
        for process, task in self._tasks:
            self.enter(process)
            with suppress(RuntimeError, OSError, KilledError):
                if coroutine := task.get_coro():
                    coroutine.close()
        self.enter(None)
        self._ready.clear()
        self._timers.clear()


class Sockets(Protocol):
    def listen(self, process: Process, factory: Any, host: str, port: int, /) -> Any: ...
    def connect(self, process: Process, host: str, port: int, /) -> Any: ...


class InlineTimer:
    """A timer that can postpone itself without ending inline serving, as in wire/event_loop.py."""

    def __init__(
        self, process: Process, due: float, postponed: Callable[[], float | None], callback: Any
    ) -> None:
        self._process, self._postponed, self._callback = process, postponed, callback
        self._entry = process.call_later(due - runtime.monotonic(), self._on_due)

    def cancel(self) -> None:
        self._entry.cancel()

    def _on_due(self) -> None:
        process, due = self._process, self._postponed()
        process.is_serving_inline = True
        if due is None:
            self._entry = process.call_soon(self._callback)
        else:
            self._entry = process.call_later(due - runtime.monotonic(), self._on_due)

    _on_due.is_served_inline = True  # type: ignore[attr-defined]


class Process(asyncio.AbstractEventLoop):
    """A simulated process: an asyncio event loop with only the methods that dynamo_ray uses."""

    network: Sockets

    def __init__(self, world: World, name: str, host: str) -> None:
        self.world = world
        self.name = name
        self.host = host
        self.rng = world.stream(f"process {name}")
        self.pid = 1000 + len(world.processes)
        self.monotonic_offset_s: float = BOOTED_S + self.rng.randrange(1000)
        self.wall_offset_s = 0.0
        self.clocks = world.clocks[host]
        self.is_dead = False
        self.callback_s = 0.0
        """The mean virtual time that each callback takes, with an exponential distribution."""
        self.due: deque[ScheduledCall] = deque()
        """Callbacks that are ready to run, but wait because the event loop is suspended."""
        self.is_suspended = False
        """True while the event loop cannot run callbacks: it is paused, blocked, busy or killed."""
        self._holds: set[str] = set()
        self.on_end: list[Callable[[], None]] = []
        self.inline_server: Any = None
        """The C server that handles network input without asyncio callbacks, or None if unused."""
        self.is_serving_inline = False
        self.turns = 0
        """The number of callbacks that Python has handled."""
        self._readers: dict[int, Callable[[], None]] = {}
        self._signals: dict[int, Any] = {}
        if self.clocks.is_stopped:
            self.hold("stopped")

    def use_inline_serving(self) -> None:
        """Pass the input of future connections directly to the C fast path, if it is compiled."""
        if (compiled := module()) is not None:
            self.inline_server = compiled.InlineServer(runtime.monotonic, runtime.wall_ms)
            self.call_unless_postponed = partial(InlineTimer, self)

    @property
    def activity(self) -> int | None:
        """A number that changes whenever callbacks run, as in wire/event_loop.py."""
        server = self.inline_server
        return None if server is None else self.turns + server.turns + server.chunks

    def open_inline(self, connection: Any, stream: Any) -> Any:
        if self.inline_server is not None and (compiled := module()) is not None:
            stream.inline = compiled.InlineConnection(
                self.inline_server, connection, stream.write_some
            )
        return stream.inline

    def signal_inline(self, fd: int) -> Any:
        compiled = module()
        assert compiled is not None
        self._signals[fd] = compiled.InlineConnection(self.inline_server, None)
        return self._signals[fd]

    def close_inline(self, inline: Any, fd: int) -> None:
        inline.is_closed, inline.pinger = True, None
        self._signals.pop(fd, None)

    def on_signal(self, fd: int) -> None:
        """Run the handler, in C or Python, for a file descriptor that a worker thread signalled."""
        if fd in self._signals and self._signals[fd].signal():
            self.is_serving_inline = True
        elif fd in self._readers:
            self.end_inline_serving()
            self._readers[fd]()

    on_signal.is_served_inline = True  # type: ignore[attr-defined]

    def end_inline_serving(self) -> None:
        self.is_serving_inline = False
        if self.inline_server is not None and not self.is_dead:
            self.inline_server.end()

    def kill(self) -> None:
        if self.is_dead:
            return
        self.is_dead = self.is_suspended = True
        self.due.clear()
        self.world.keep_tasks(self)
        self.world.threads.kill(self)
        for action in self.on_end:
            action()

    @property
    def is_paused(self) -> bool:
        return "paused" in self._holds or self.clocks.is_stopped

    def pause(self) -> None:
        self.hold("paused")

    def resume(self, reason: str = "paused") -> None:
        if reason in self._holds:
            self._shuffle_due()
        self.release(reason)

    def _shuffle_due(self) -> None:
        """Make the connections with waiting data take turns: some before the timers, others later.

        The order of arrival would hide every bug in which a request overtakes an older one.
        """
        arrivals: dict[Connection, list[ScheduledCall]] = {}
        ready, timers = list[ScheduledCall](), list[ScheduledCall]()
        for entry in self.due:
            if isinstance(entry, Arrival):
                arrivals.setdefault(entry.connection, []).append(entry)
            else:
                (timers if isinstance(entry, Timer) else ready).append(entry)
        rng = self.world.stream("resuming")
        turns = rng.sample(list(arrivals), len(arrivals))
        for connection in turns[rng.randint(0, len(turns)) :]:
            connection.delay_reading(READ_S * rng.random())
        self.due.clear()
        self.due.extend(chain(ready, *map(arrivals.__getitem__, turns), timers))

    def hold(self, reason: str) -> None:
        """Suspend the event loop until `release` is called with the same `reason`."""
        self._holds.add(reason)
        self.is_suspended = True

    def release(self, reason: str) -> None:
        self._holds.discard(reason)
        self.is_suspended = self.is_dead or bool(self._holds)
        self.world.soon(None, self._run_due)

    def work(self) -> None:
        """Suspend the event loop for a random time, to simulate the CPU time of a callback."""
        self.hold("busy")
        took_s = self.world.stream("processors").expovariate(1 / self.callback_s)
        self.world.after(took_s, None, self.release, "busy")

    def _run_due(self) -> None:
        while self.due and not self.is_suspended:
            self.world.execute(self.due.popleft())

    def uptime_s(self) -> float:
        return self.world.now + self.monotonic_offset_s - self.clocks.uptime_lag_s

    def wall_s(self) -> float:
        return EPOCH_S + self.world.now + self.wall_offset_s - self.clocks.wall_lag_s

    # ---- the part of the event loop interface that dynamo_ray uses

    def time(self) -> float:
        return self.world.now + self.monotonic_offset_s - self.clocks.monotonic_lag_s

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> Any:
        entry = ScheduledCall(self, callback, args, context)
        self.world._ready.append(entry)
        return entry

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Any = None) -> Any:
        return self.world.soon(self, callback, *args, context=context)

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:
        entry = Timer(self, callback, args, context)
        at = when - self.monotonic_offset_s + self.clocks.monotonic_lag_s
        if at <= self.world.now and when > self.time():
            # Rounding has lost the delay, and a caller that waits again would stop time for good.
            at = self.world.now + ulp(max(when, self.world.now))
        return self.world.schedule(at, entry)

    def add_reader(self, fd: int, callback: Callable[[], None]) -> None:
        self._readers[fd] = callback

    def remove_reader(self, fd: int) -> None:
        del self._readers[fd]

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, *, name: str | None = None, context: Any = None) -> Any:
        return asyncio.Task(coro, loop=self, name=name, context=context)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:
        return self.world.threads.start(self, executor, func, args)

    async def create_server(
        self, factory: Any, host: Any = None, port: Any = None, **_: Any
    ) -> Any:
        return self.network.listen(self, factory, host, port)

    async def create_connection(
        self, factory: Any, host: Any = None, port: Any = None, sock: Any = None, **_: Any
    ) -> Any:
        if sock is None:
            sock = await self.network.connect(self, host, port)
        protocol = factory()
        sock.attach(protocol)
        return sock, protocol

    def get_exception_handler(self) -> None:
        return None

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self.is_dead:
            what = f"{context.get('message')}: {context.get('exception')!r}"
            self.world.problems.append(f"{self.name} at {self.world.now:.6f} s: {what}")

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return not self.is_dead

    def is_closed(self) -> bool:
        return self.is_dead


class KilledError(BaseException):
    """Raised in a thread or callback of a killed simulated process, to unwind its stack."""


class Thread:
    def __init__(self, process: Process, action: Callable[[], Any], queue: deque[Thread]) -> None:
        self.process = process
        self.future = process.create_future()
        self.queue = queue
        self.wakeup: ScheduledCall | None = None
        """The callback that will resume this thread, or None while it waits with no timeout."""
        self.result: Any = None
        self.error: BaseException | None = None
        self._action = action
        self._stack = greenlet(self._work)

    @property
    def has_begun(self) -> bool:
        return bool(self._stack)

    @property
    def is_done(self) -> bool:
        return bool(self._stack.dead)

    def run(self) -> None:
        self._stack.parent = getcurrent()  # which is another thread if that kills their process
        self._stack.switch()

    def suspend(self) -> None:
        """Suspend this thread until the scheduler resumes it. Must be called from the thread."""
        assert self._stack.parent is not None
        self._stack.parent.switch()
        if self.process.is_dead:
            raise KilledError

    def _work(self) -> None:
        try:
            self.result = self._action()
        except BaseException as error:
            self.error = error


class Executor:
    def __init__(self, threads: Threads) -> None:
        self.queue: deque[Thread] = deque()
        self._threads = threads

    def run(self, act: Callable[[], Any]) -> Any:
        loop: Any = asyncio.get_running_loop()
        return loop.run_in_executor(self, act)

    def stop(self, wait: bool) -> None:
        if wait:
            self._threads.wait(lambda: not self.queue, [])


class Threads:
    def __init__(self, world: World) -> None:
        self.current: Thread | None = None
        self._world = world
        self._rng = world.stream("threads")
        self._running: dict[Thread, None] = {}

    def start(self, process: Process, executor: Executor | None, func: Any, args: Any) -> Any:
        queue = deque[Thread]() if executor is None else executor.queue
        thread = Thread(process, lambda: func(*args), queue)
        queue.append(thread)
        if len(queue) == 1:
            self._begin(thread)
        return thread.future

    def sleep(self, seconds: float) -> None:
        """Suspend the current thread for `seconds`. Do nothing if called from an event loop."""
        thread = self.current
        if thread is not None:
            thread.wakeup = self._world.after(seconds, None, self._resume, thread)
            thread.suspend()

    def wait(
        self, predicate: Callable[[], bool], waiting: list[Thread], timeout_s: float | None = None
    ) -> bool:
        """Block until `predicate()` returns True. Return False if the timeout expires first.

        The blocked thread is added to `waiting`. Code that may make `predicate()` true must
        call `wake(waiting)`. If called from an event loop, this blocks the whole loop.
        """
        thread, world = self.current, self._world
        if thread is None:
            return predicate() or world.block(predicate, timeout_s)
        ends_at = None if timeout_s is None else world.now + timeout_s
        while not predicate():
            if ends_at is not None and world.now >= ends_at:
                return False
            if ends_at is None:
                thread.wakeup = None
            else:
                thread.wakeup = world.at(ends_at, None, self._resume, thread)
            waiting.append(thread)
            try:
                thread.suspend()
            finally:
                waiting.remove(thread)
        return True

    def wake(self, waiting: list[Thread]) -> None:
        for thread in waiting:
            if thread.wakeup is not None:
                thread.wakeup.cancel()
            self._resume_soon(thread)

    def kill(self, process: Process) -> None:
        """Terminate the threads of a killed process by raising KilledError in each of them."""
        for thread in [one for one in self._running if one.process is process]:
            del self._running[thread]
            if thread is not self.current and thread.has_begun:
                self._switch(thread)
                assert thread.is_done, "a thread kept running after its process was killed"

    def _begin(self, thread: Thread) -> None:
        self._running[thread] = None
        self._resume_soon(thread)

    def _resume_soon(self, thread: Thread) -> None:
        delay_s = START_S * self._rng.random()
        thread.wakeup = self._world.after(delay_s, None, self._resume, thread)

    def _resume(self, thread: Thread) -> None:
        process = thread.process
        if process.is_dead:
            return
        if process.is_paused:
            thread.wakeup = ScheduledCall(None, self._resume, (thread,))  # `wake` may cancel it
            process.due.append(thread.wakeup)
            return
        self._world.enter(process)
        if thread.has_begun or not thread.future.cancelled():
            self._switch(thread)
            if not thread.is_done:
                return
        self._running.pop(thread, None)
        thread.queue.popleft()
        if thread.queue:
            self._begin(thread.queue[0])
        self._world.soon(process, _finish, thread)

    def _switch(self, thread: Thread) -> None:
        before, self.current = self.current, thread
        events._set_running_loop(None)  # a worker thread has no running event loop
        thread.run()
        events._set_running_loop(self._world.current)
        self.current = before


def _finish(thread: Thread) -> None:
    if thread.future.cancelled():
        return
    if thread.error is not None:
        thread.future.set_exception(thread.error)
    else:
        thread.future.set_result(thread.result)
