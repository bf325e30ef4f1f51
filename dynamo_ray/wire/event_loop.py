"""The servers' event loop: a standard asyncio loop whose selector serves requests in C.

While the loop waits, the selector reads, handles and answers simple requests without running Python
(native/loop/inline_server.h). It returns to asyncio for timers, other sockets and all other
messages.
"""

from __future__ import annotations

import asyncio
import math
import select
import selectors
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

import uvloop

from dynamo_ray.native import has_poller, module
from dynamo_ray.process import green, runtime
from dynamo_ray.wire.connections import Connection

if TYPE_CHECKING:
    from dynamo_ray.native._compiled import InlineConnection, InlineServer, Library

OnError = Callable[[Connection | None, BaseException], None]
# Lends a coordinator to other threads. Returns the function that takes it back, or None.
OnWait = Callable[[], Callable[[], None] | None]


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop: one with a C fast path for requests if supported, else uvloop."""
    # gevent and eventlet replace the selector and the sockets on which the InlineLoop is built.
    return InlineLoop() if has_poller() and not green.is_patched() else uvloop.new_event_loop()


@dataclass(eq=False)
class InlineTimer:
    """A timer that can postpone itself without ending inline serving."""

    due: float
    postponed: Callable[[], float | None]
    callback: Callable[[], None]
    pending: set[InlineTimer]
    _fired: asyncio.Handle | None = None

    def cancel(self) -> None:
        self.pending.discard(self)
        if self._fired is not None:
            self._fired.cancel()

    def fire(self) -> None:
        self.pending.remove(self)
        self._fired = asyncio.get_running_loop().call_soon(self.callback)


class InlineLoop(asyncio.SelectorEventLoop):
    """An event loop in which C code serves simple requests while the loop waits."""

    def __init__(self) -> None:
        compiled = module()
        assert compiled is not None
        self._wrap = compiled.InlineConnection
        self.inline_server = compiled.InlineServer()
        self._connections: dict[int, InlineConnection] = {}
        self._waits = _Selector(compiled, self.inline_server, self._connections, self._on_error)
        super().__init__(self._waits)

    @property
    def activity(self) -> int:
        """A number that changes whenever callbacks run, or C code serves a request."""
        return self.inline_server.turns + self.inline_server.chunks

    def call_on_wait(self, on_wait: OnWait | None) -> None:
        """Run `on_wait` before each I/O wait. It may return a function to run after the wait."""
        self._waits.on_wait = on_wait

    def call_unless_postponed(
        self, due: float, postponed: Callable[[], float | None], callback: Callable[[], None]
    ) -> InlineTimer:
        """Run `callback` at the time `due`, unless `postponed()` then returns a later time.

        `postponed` runs during inline serving, so it must not use a connection, a log or the loop.
        """
        timer = InlineTimer(due, postponed, callback, self._waits.timers)
        timer.pending.add(timer)
        self._waits.first_due = min(self._waits.first_due, due)
        return timer

    def admit_callers(
        self, local: InlineConnection, connections: tuple[object, ...], has_calls: bool
    ) -> bool:
        """Lend `connections` to application threads, to do their own I/O while the loop sleeps.

        `local` is the threads' connection to the in-process coordinator. `has_calls` says whether
        that coordinator's C fast path has requests in flight.

        Returns True on success. Call this only from the callback registered with `call_on_wait`.
        """
        return self.inline_server.admit_callers(self._waits.epoll, local, connections, has_calls)

    def open_inline(self, connection: Connection, transport: asyncio.Transport) -> InlineConnection:
        """Register a connection's socket with the C fast path, and return its C wrapper."""
        inline = self._wrap(
            self.inline_server, connection, None, getattr(transport, "cipher", None)
        )
        self._connections[transport.get_extra_info("socket").fileno()] = inline
        return inline

    def signal_inline(self, fd: int) -> InlineConnection:
        """Register `fd` with the C fast path. A worker thread signals finished work on it."""
        inline = self._connections[fd] = self._wrap(self.inline_server, None)
        return inline

    def local_inline(self, connection: object) -> InlineConnection:
        """Return a handle through which the C extension can use an in-memory `connection`.

        Such a connection links a client to a coordinator in the same process, and has no socket.
        """
        return self._wrap(self.inline_server, connection)

    def close_inline(self, inline: InlineConnection, fd: int) -> None:
        inline.is_closed, inline.pinger = True, None
        if self._connections.get(fd) is inline:
            del self._connections[fd]

    def _on_error(self, connection: Connection | None, error: BaseException) -> None:
        # This is what a transport does if its protocol raises.
        if isinstance(error, SystemExit | KeyboardInterrupt):
            raise error
        message = "unhandled exception while handling a connection's input"
        self.call_exception_handler(
            {"message": message, "exception": error, "protocol": connection}
        )
        if connection is not None:
            connection.abort(f"connection lost: {error!r}")


class _Selector(selectors.DefaultSelector):  # on Linux, this is EpollSelector
    _fd_to_key: dict[int, selectors.SelectorKey]

    def __init__(
        self,
        compiled: Library,
        inline_server: InlineServer,
        connections: dict[int, InlineConnection],
        on_error: OnError,
    ) -> None:
        super().__init__()
        self.epoll: int = self.fileno()
        self.on_wait: OnWait | None = None
        self._inline_server, self._on_error = inline_server, on_error
        self.timers: set[InlineTimer] = set()
        self.first_due = math.inf  # no timer is earlier
        self._poller = compiled.Poller(self.epoll, inline_server, connections, on_error)
        self._has_events = select.poll()
        self._has_events.register(self.epoll, select.POLLIN)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready, keys = [], self._fd_to_key  # `get_map` takes four calls for each lookup
        for fd, events in self._wait_with_timers(timeout) if self.timers else self._wait(timeout):
            key = keys.get(fd)
            if key is not None:
                ready.append((key, events & key.events))
        return ready

    def _wait(self, timeout: float | None) -> list[tuple[int, int]]:
        if self.on_wait is not None and timeout != 0:
            try:
                timeout = self._wait_with_callers(self.on_wait, timeout)
            except Exception as error:
                self._on_error(None, error)
                timeout = 0
        return self._poller.wait(timeout)

    def _wait_with_timers(self, timeout: float | None) -> list[tuple[int, int]]:
        ends_at = math.inf if timeout is None else runtime.monotonic() + timeout
        try:
            while True:
                if (due := self.first_due) <= (now := runtime.monotonic()):
                    if self._fire_or_postpone(now):
                        return self._wait(0)
                elif ends_at <= due or self.on_wait is not None:
                    return self._wait(max(0.0, min(ends_at, due) - now))
                elif (events := self._poller.serve(due - now)) is not None:
                    return events
        except BaseException:  # raised by a signal handler, for example
            self._inline_server.end()
            raise

    def _fire_or_postpone(self, now: float) -> bool:
        """Handle the timers that are due, and return whether any has fired."""
        has_fired = False
        for timer in [one for one in self.timers if one.due <= now]:
            try:
                due = timer.postponed()
            except Exception as error:  # or the loop would end, and the process live on
                asyncio.get_running_loop().call_soon(self._on_error, None, error)
                due = None
            if due is None:
                timer.fire()
                has_fired = True
            else:
                timer.due = due
        self.first_due = min([one.due for one in self.timers], default=math.inf)
        return has_fired

    def _wait_with_callers(self, on_wait: OnWait, timeout: float | None) -> float | None:
        """Block until an I/O event or `timeout`, lending sockets to application threads meanwhile.

        Returns the timeout for the caller's next `select`: 0, as the wait is already over. If the
        callback `on_wait` lends no sockets, this does not block, and returns `timeout` unchanged.
        """
        try:
            take_back = on_wait()
            if take_back is None:
                return timeout
            try:
                self._has_events.poll(None if timeout is None else math.ceil(timeout * 1000))
            finally:
                take_back()
            return 0
        finally:
            self._inline_server.end()
