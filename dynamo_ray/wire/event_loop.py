"""The event loop of members: asyncio's own loop, with a selector that serves requests in C.

While the loop waits, the selector reads, handles and answers simple requests without running Python
(native/lease.h). It returns to asyncio for timers, other sockets and all other messages.
"""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Callable
from typing import Any

import uvloop

from dynamo_ray.native import module
from dynamo_ray.wire.connections import Connection

OnError = Callable[[Connection | None, BaseException], None]


def new_event_loop(is_encrypted: bool = False) -> asyncio.AbstractEventLoop:
    """Return the fastest event loop for a member on this system.

    C code cannot read TLS connections, and uvloop is faster than asyncio for them.
    """
    if is_encrypted or not hasattr(module(), "Poller"):
        return uvloop.new_event_loop()
    return LeasingLoop()


class LeasingLoop(asyncio.SelectorEventLoop):
    """An event loop that lends its members to C code while it waits."""

    def __init__(self) -> None:
        self.lease = module().Lease()
        self._links: dict[int, Any] = {}
        super().__init__(_Selector(self.lease, self._links, self._on_error))

    def open_link(self, connection: Connection, transport: asyncio.Transport) -> Any:
        """Let the selector read the socket of a plaintext connection, and return its link."""
        link = module().Link(self.lease, connection)
        self._links[transport.get_extra_info("socket").fileno()] = link
        return link

    def close_link(self, link: Any, fd: int) -> None:
        link.is_closed = True
        if self._links.get(fd) is link:
            del self._links[fd]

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
    def __init__(self, lease: Any, links: dict[int, Any], on_error: OnError) -> None:
        super().__init__()
        self._wait = module().Poller(self.fileno(), lease, links, on_error).wait  # type: ignore[attr-defined]

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = []
        for fd, events in self._wait(timeout):
            key = self.get_map().get(fd)
            if key is not None:
                ready.append((key, events & key.events))
        return ready
