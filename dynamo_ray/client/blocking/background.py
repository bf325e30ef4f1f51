"""The background thread and event loop that the synchronous clients of a process share.

Clients created with `coordination="client"` share a separate thread and event loop.
"""

import asyncio
import atexit
import os
import threading
from _queue import SimpleQueue  # unlike `queue`, not patched by gevent
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import uvloop

from dynamo_ray.errors import ClosedError
from dynamo_ray.process import forks, green, runtime
from dynamo_ray.wire.event_loop import new_event_loop

# This module uses no locks, because a signal handler that calls a client could deadlock on a lock
# held by the thread that it interrupted. Other threads change shared state only through atomic set,
# dict and queue operations.

SHUTDOWN_S = 5.0
CLOSING_S = 0.01  # time for connections to finish closing
THREAD = "dynamo_ray-client"
CLOSED = "the client is closed; connect again"
INTERRUPTED = "the client was closed during the call; the operation may have been applied"
FORKED = (
    "the process was forked during the call, which goes on only in the parent; the operation may"
    " have been applied"
)
OWN_THREAD = (
    "a synchronous client cannot be called from dynamo_ray's background thread, for example in a"
    " trace callback; make the call from another thread"
)


class User(Protocol):
    is_closed: bool

    def disconnect(self) -> None:
        """Close this client's connections immediately, because the event loop is shutting down."""

    def on_idle(self) -> None:
        """A hook that runs after a call of this client ends, if no other call is in progress."""


class Call:
    __slots__ = ("_ended", "_work", "task", "user")

    def __init__(self, work: Coroutine[Any, Any, Any], user: User | None) -> None:
        self.user = user
        self.task: asyncio.Task[Any] | None = None  # None until the coroutine is started
        self._work = work
        self._ended = green.Completion()

    def begin(self, on_end: Callable[[Call], None]) -> None:
        if self.user is not None and self.user.is_closed:
            on_end(self)
            self.refuse()
            return

        def end(task: asyncio.Task[Any]) -> None:
            try:
                on_end(self)
            finally:
                self._ended.set()

        self.task = asyncio.get_running_loop().create_task(self._work)
        self.task.add_done_callback(end)

    def refuse(self) -> None:
        if self.task is None:
            self._work.close()
        self._ended.set()

    def cancel(self) -> None:
        """Cancel the task, because its caller has stopped waiting. Runs in the event loop."""
        if self.task is not None:
            self.task.add_done_callback(_discard_error)
            self.task.cancel()

    def wait(self, timeout_s: float | None = None) -> bool:
        return self._ended.wait(timeout_s)

    def result(self) -> Any:
        """Return the coroutine's result. Raises its error, or ClosedError if it was cancelled."""
        if self.task is None:
            raise closed_error(CLOSED)
        if not self.task.done() or self.task.cancelled():
            raise closed_error(INTERRUPTED)
        return self.task.result()


def _discard_error(task: asyncio.Future[Any]) -> None:
    # Retrieve the exception so that asyncio does not log it.
    if not task.cancelled():
        task.exception()


class BackgroundLoop:
    def __init__(self, process: _Process, coordinates: bool) -> None:
        # A coordinator needs the members' loop. For everything else, uvloop is faster.
        self.loop = new_event_loop() if coordinates else uvloop.new_event_loop()
        self._coordinates = coordinates
        self.users: set[User] = set()
        self.is_ending = False
        self._is_stopped = False
        self._process = process
        self._calls: set[Call] = set()
        self._awaiting_idle: dict[green.Completion, User] = {}
        self.thread = green.RealThread(self._run, THREAD)
        process.loops.add(self)
        self.thread.start()

    @property
    def in_own_thread(self) -> bool:
        return self.thread.is_current

    @property
    def may_lend(self) -> bool:
        """Whether calling threads may do socket I/O themselves. False under gevent or eventlet."""
        return not green.is_patched()

    def run(self, work: Coroutine[Any, Any, Any], user: User) -> Any:
        """Run a coroutine in the background event loop, and block until it returns a result.

        Raises ClosedError if `user`, the calling client, is closed.
        """
        return self.result_of(self.begin(work, user))

    def result_of(self, call: Call) -> Any:
        try:
            has_ended = call.wait()
        except BaseException:  # raised by a signal handler, for example KeyboardInterrupt
            self.soon(call.cancel)
            raise
        if not has_ended:
            raise ClosedError(FORKED)
        return call.result()

    def finish(self, work: Coroutine[Any, Any, Any], timeout_s: float) -> None:
        """Run `work`, which closes a client. If the loop then shuts down, wait for its thread."""
        closing = self.begin(work)
        if not self.in_own_thread and closing.wait(timeout_s):
            self.join()

    def begin(self, work: Coroutine[Any, Any, Any], user: User | None = None) -> Call:
        call = Call(work, user)
        self._calls.add(call)
        if not self.soon(call.begin, self._on_end) or self._is_stopped:
            self._calls.discard(call)
            call.refuse()
        return call

    def adopt(self, future: asyncio.Future[Any], user: User) -> Call:
        """Wrap `future` in a Call, so that a thread of the client `user` can wait for it.

        Must be called in the event loop.
        """

        async def result() -> Any:
            return await future

        def abandon(_: object = None) -> None:
            future.add_done_callback(_discard_error)
            future.cancel()

        call = Call(result(), user)
        self._calls.add(call)
        call.begin(self._on_end)
        if call.task is None:
            abandon()
        else:
            call.task.add_done_callback(abandon)  # the task may be cancelled before it has started
        return call

    @property
    def has_calls(self) -> bool:
        return bool(self._calls)

    def wait_until_idle(self, user: User, timeout_s: float) -> None:
        """Block until no call is in progress and `user.on_idle` has run, or for `timeout_s`."""
        idle = green.Completion()
        try:
            self._awaiting_idle[idle] = user
            if self._calls:
                idle.wait(timeout_s)
        finally:
            self._awaiting_idle.pop(idle, None)

    def _on_end(self, call: Call) -> None:
        self._calls.discard(call)
        if self._calls:
            return
        awaiting = self._awaiting_idle.copy()
        for user in {call.user, *awaiting.values()}:
            if user is not None:
                user.on_idle()
        for idle in awaiting:
            idle.set()

    def soon(self, act: Callable[..., Any], *args: Any) -> bool:
        try:
            self.loop.call_soon_threadsafe(act, *args)
        except RuntimeError:
            return False
        return True

    def tasks_of(self, user: User) -> list[asyncio.Task[Any]]:
        """Return the running tasks of the client `user`. Must be called in the event loop."""
        return [one.task for one in tuple(self._calls) if one.user is user and one.task is not None]

    def detach(self, task: asyncio.Task[Any] | None) -> None:
        self._calls.difference_update([one for one in tuple(self._calls) if one.task is task])

    def leave(self, user: User) -> None:
        self.users.discard(user)
        if self.users or self.is_ending:
            return
        self.is_ending = True  # from now on, new clients start another loop
        if self.users:  # a client registered before it could see the flag
            self.is_ending = False
            return
        if self._process.shared.get(self._coordinates) is self:
            del self._process.shared[self._coordinates]
        self.loop.create_task(_end(()))

    def end(self) -> None:
        self.is_ending = True
        self.soon(lambda: self.loop.create_task(_end(tuple(self.users))))
        self.join()

    def join(self) -> None:
        if self.is_ending and not self.in_own_thread:
            self.thread.join(SHUTDOWN_S)

    def _run(self) -> None:
        self.loop.run_forever()
        self._is_stopped = True
        for call in tuple(self._calls):  # these calls were submitted too late to run
            call.refuse()
        self.loop.close()
        self._process.loops.discard(self)


class _PausingLoop(BackgroundLoop):
    """A background loop that pauses between client calls, for a process that uWSGI may fork.

    uWSGI skips Python's fork hooks, so the child hangs if another thread held or awaited the GIL.
    """

    def __init__(self, process: _Process, coordinates: bool) -> None:
        self._callers: set[object] = set()
        self._pending: SimpleQueue[None] = SimpleQueue()  # an item for each callback of `soon`
        super().__init__(process, coordinates)

    @property
    def may_lend(self) -> bool:
        return super().may_lend and not forks.may_fork_without_hooks()

    def run(self, work: Coroutine[Any, Any, Any], user: User) -> Any:
        with self._running():
            return super().run(work, user)

    def finish(self, work: Coroutine[Any, Any, Any], timeout_s: float) -> None:
        with self._running():
            super().finish(work, timeout_s)

    def soon(self, act: Callable[..., Any], *args: Any) -> bool:
        self._pending.put(None)
        return super().soon(self._act, act, args)

    def _act(self, act: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self._pending.get()
        act(*args)

    @contextmanager
    def _running(self) -> Iterator[None]:
        self._callers.add(caller := object())
        try:
            yield
        finally:
            self._callers.discard(caller)
            # Without a master process, this process becomes the first worker.
            if forks.may_fork_without_hooks() and not self.is_ending:
                paused = green.Completion()
                if self.soon(self._pause, paused) and not self.in_own_thread:
                    paused.wait(SHUTDOWN_S)

    def _pause(self, paused: green.Completion) -> None:
        paused.set()
        if not self._callers and not self._calls and not self.is_ending:
            self._pending.put(self._pending.get())


class _Process:
    def __init__(self) -> None:
        self.shared: dict[bool, BackgroundLoop] = {}  # by whether it runs coordinators
        self.loops: set[BackgroundLoop] = set()
        self.is_ending = False


_states: forks.PerProcess[_Process] = forks.PerProcess()  # a forked child has none of the threads


def _here() -> _Process:
    pid = os.getpid()
    return _states.get(pid) or _states.setdefault(pid, _Process())


def enter(user: User, coordinates: bool = False) -> BackgroundLoop:
    while True:
        here = _here()
        background = here.shared.get(coordinates)
        if background is None:
            kind = _PausingLoop if forks.may_fork_without_hooks() else BackgroundLoop
            created = kind(here, coordinates)
            background = here.shared.setdefault(coordinates, created)
            if background is not created:  # another thread or a signal handler was faster
                created.end()
        background.users.add(user)
        if not background.is_ending:
            return background
        background.users.discard(user)
        if here.is_ending:
            raise closed_error("cannot open a client because the program is exiting")
        green.sleep(0)  # let the stopping loop remove itself from `shared`


def running_loop() -> BackgroundLoop | None:
    """Return the background loop whose thread this is, or None in any other thread."""
    return next((one for one in tuple(_here().loops) if one.in_own_thread), None)


def detach_call() -> None:
    """Mark the current task as a long wait, which does not count as a client call in flight.

    Otherwise the task would delay `close`, and keep other threads from sending requests directly.
    """
    if (background := running_loop()) is not None:
        background.detach(asyncio.current_task())


def is_exiting() -> bool:
    """Return whether the program is exiting, which makes the background event loop unusable."""
    # Calls then run in a temporary loop. Daemon threads get False, because they must block instead.
    return _here().is_ending and not threading.current_thread().daemon


def run_in_new_loop(work: Coroutine[Any, Any, Any]) -> Any:
    loop = uvloop.new_event_loop()
    try:
        return loop.run_until_complete(work)
    finally:
        loop.run_until_complete(runtime.sleep(CLOSING_S))
        loop.close()


def closed_error(text: str) -> ClosedError:
    # While the program exits, a daemon thread blocks forever instead of getting an error.
    while _here().is_ending and threading.current_thread().daemon:
        threading.Event().wait()
    return ClosedError(text)


def _at_exit() -> None:
    _here().is_ending = True
    for background in tuple(_here().loops):
        background.end()


async def _end(users: Iterable[User]) -> None:
    for user in users:
        user.disconnect()
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    if others:
        await asyncio.wait(others, timeout=SHUTDOWN_S / 2)
    asyncio.get_running_loop().call_soon(asyncio.get_running_loop().stop)


atexit.register(_at_exit)
