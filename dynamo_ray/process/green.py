"""Threads that also work if gevent or eventlet has patched the standard library.

These libraries turn threads into greenlets, which take turns in one real thread. An event loop
would never give up its turn, so it needs a real thread. A greenlet that waits for that thread must
let the other greenlets run. Neither library is ever imported here.
"""

import _thread
import os
import sys
import threading
import time
from _queue import Empty, SimpleQueue  # unlike `queue`, never patched
from collections import deque
from collections.abc import Callable, Container
from contextlib import suppress
from math import inf
from types import ModuleType
from typing import Any

FORK_CHECK_S = 1.0
INTERRUPT_CHECK_S = 0.2


class _Gevent:
    def __init__(self) -> None:
        self._gevent = sys.modules["gevent"]
        self.spawn = self._gevent.spawn
        self.current = self._gevent.getcurrent
        self.hub = self._gevent.get_hub
        self.semaphore = sys.modules["gevent.lock"].Semaphore

    def wait_readable(self, fd: int, timeout_s: float) -> None:
        sys.modules["gevent.socket"].wait_read(fd, timeout_s, TimeoutError())


class _Eventlet:
    def __init__(self) -> None:
        eventlet, self._hubs = sys.modules["eventlet"], sys.modules["eventlet.hubs"]
        self.spawn = eventlet.spawn_n
        self.current = eventlet.getcurrent
        self.semaphore = eventlet.Semaphore

    def hub(self) -> Any:
        return self._hubs.get_hub().greenlet

    def wait_readable(self, fd: int, timeout_s: float) -> None:
        self._hubs.trampoline(fd, read=True, timeout=timeout_s, timeout_exc=TimeoutError)


def _patched_by_gevent() -> Container[str]:
    # The default also covers a library that another thread is still importing.
    return getattr(sys.modules.get("gevent.monkey"), "saved", ())


def _patched_by_eventlet() -> Container[str]:
    return getattr(sys.modules.get("eventlet.patcher"), "already_patched", ())


def _library() -> type[_Gevent | _Eventlet] | None:
    if "socket" in (patched := _patched_by_gevent()) or "threading" in patched:
        return _Gevent
    if "socket" in (patched := _patched_by_eventlet()) or "thread" in patched:
        return _Eventlet
    return None


def is_patched() -> bool:
    """Return whether gevent or eventlet has patched threads or sockets."""
    return _library() is not None


def has_green_threads() -> bool:
    """Return whether gevent or eventlet has turned new threads into greenlets."""
    return "threading" in _patched_by_gevent() or has_green_locks()


def has_green_locks() -> bool:
    """Return whether eventlet has patched locks, which makes them unsafe between OS threads."""
    return "thread" in _patched_by_eventlet()


def original(module: ModuleType, name: str) -> Any:
    """Return the attribute `name` of `module` as it was before gevent or eventlet patched it."""
    library = _library()
    if library is _Gevent:
        return sys.modules["gevent.monkey"].get_original(module.__name__, name)
    if library is _Eventlet:
        return getattr(sys.modules["eventlet.patcher"].original(module.__name__), name)
    return getattr(module, name)


thread_id: Callable[[], int] = original(_thread, "get_ident")
sleep: Callable[[float], None] = original(time, "sleep")
_of_thread = original(_thread, "_local")()


class _Thread(threading.Thread):
    def _delete(self) -> None:
        # A patch after the start changes the id under which `threading` looks for this thread.
        with suppress(KeyError):
            super()._delete()  # type: ignore[misc]


class RealThread:
    """A daemon OS thread, even if gevent or eventlet has turned threads into greenlets."""

    def __init__(self, work: Callable[[], object], name: str) -> None:
        self._work, self._name = work, name
        self._id: int | None = None
        self._thread: threading.Thread | None = None
        self._ended: SimpleQueue[None] = SimpleQueue()

    def start(self) -> None:
        if (library := _library()) is not None:
            # The first hub imports modules, and gevent deadlocks if two threads do that at once.
            if not getattr(_of_thread, "is_ours", False):
                library().hub()
            original(_thread, "start_new_thread")(self._run, ())
        else:
            self._thread = _Thread(target=self._run, name=self._name, daemon=True)
            self._thread.start()

    @property
    def is_current(self) -> bool:
        return self._id == thread_id()

    def join(self, timeout_s: float) -> None:
        """Wait for the thread to end. Other greenlets do not run meanwhile."""
        if self._thread is not None and not is_patched():
            self._thread.join(timeout_s)
        else:
            with suppress(Empty):
                self._ended.put(self._ended.get(timeout=timeout_s))

    def _run(self) -> None:
        self._id, _of_thread.is_ours = thread_id(), True
        try:
            self._work()
        finally:
            self._id = None  # a later thread may get the same one
            del self._work
            self._ended.put(None)


class Completion:
    """Tells one waiting thread or greenlet that another thread has finished its work.

    It uses no lock, so a signal handler can wait even if the interrupted code is waiting too.
    """

    __slots__ = ("_done", "_waiter")

    def __init__(self) -> None:
        self._done: SimpleQueue[None] = SimpleQueue()
        self._waiter: tuple[_Waker, Any] | None = None

    def set(self) -> None:
        self._done.put(None)
        if (waiter := self._waiter) is not None:
            waiter[0].wake(waiter[1])

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for `set`. Return False on timeout, or in a child process forked during the wait."""
        library = _library()
        if library is not None and (waker := _waker_of(library)).can_switch():
            semaphore = waker.library.semaphore(0)
            self._waiter = waker, semaphore
            if self._done.empty():
                waker.wait(semaphore, timeout_s)
            return not self._done.empty()
        # `ray.cancel` only schedules a KeyboardInterrupt, as does a signal that reaches another
        # thread. Neither wakes the main thread, which therefore waits in slices.
        left_s, slice_s = inf if timeout_s is None else timeout_s, INTERRUPT_CHECK_S
        while True:
            wait_s = slice_s if slice_s < left_s else left_s
            try:
                self._done.get(timeout=None if wait_s == inf else wait_s)
            except Empty:
                if wait_s == left_s:
                    return False
            else:
                return True
            left_s -= wait_s
            if threading.main_thread().ident != threading.get_ident():
                slice_s = inf


class _Waker:
    """A pipe through which other OS threads wake the waiting greenlets of one thread."""

    def __init__(self, library: _Gevent | _Eventlet) -> None:
        self.library = library
        self.pid = os.getpid()
        self._read, self._write = original(os, "read"), original(os, "write")
        self._close = original(os, "close")
        self._pipe: tuple[int, ...] = ()
        self._pipe = os.pipe()
        for fd in self._pipe:
            os.set_blocking(fd, False)
        self._waiting: set[Any] = set()
        self._woken: deque[Any] = deque()
        self._reader: Any = None  # the greenlet that reads the pipe, as long as others wait

    def __del__(self, getpid: Callable[[], int] = os.getpid) -> None:  # `os` may be gone at exit
        # A forked child may have closed these descriptors, and reused their numbers.
        for fd in self._pipe if self.pid == getpid() else ():
            self._close(fd)

    def can_switch(self) -> bool:
        # A signal handler runs in any greenlet, also in those on which all waits depend.
        return self.library.current() not in (self.library.hub(), self._reader)

    def wait(self, semaphore: Any, timeout_s: float | None) -> None:
        self._waiting.add(semaphore)
        try:
            if self._reader is None:
                self._reader = self.library.spawn(self._dispatch)
            semaphore.acquire(timeout=timeout_s)
        finally:
            self._waiting.discard(semaphore)

    def wake(self, semaphore: Any) -> None:
        self._woken.append(semaphore)
        with suppress(BlockingIOError):  # a full pipe wakes the reader, too
            self._write(self._pipe[1], b"\0")

    def _dispatch(self) -> None:
        try:
            while self._waiting:
                with suppress(TimeoutError):
                    self.library.wait_readable(self._pipe[0], FORK_CHECK_S)
                if self.pid == os.getpid():
                    with suppress(BlockingIOError):
                        self._read(self._pipe[0], 65536)
                else:  # greenlets survive a fork, but the pipe and the threads are the parent's
                    self._woken.extend(self._waiting)
                while self._woken:
                    self._waiting.discard(semaphore := self._woken.popleft())
                    semaphore.release()
        finally:
            # Go on even if a signal handler has raised an exception in this greenlet.
            self._reader = self.library.spawn(self._dispatch) if self._waiting else None


def _waker_of(library: type[_Gevent | _Eventlet]) -> _Waker:
    waker: _Waker | None = getattr(_of_thread, "waker", None)
    if waker is None or waker.pid != os.getpid():
        waker = _of_thread.waker = _Waker(library())
    return waker
