"""Accepts sockets, and peeks at their first byte to tell TLS clients from plaintext clients.

A listener that uses TLS accepts its sockets here, not through an asyncio server. An asyncio server
reports a connection only after its TLS handshake, so the listener could not limit the number or the
duration of unfinished handshakes. Plaintext listeners use this module too, except on uvloop.
"""

import asyncio
import errno
import select
import socket
from collections.abc import Callable
from contextlib import suppress

from dynamo_ray.wire.errors import RefusalCode
from dynamo_ray.wire.frames import pack
from dynamo_ray.wire.handshake import refusal

ACCEPT_BATCH = 64  # sockets accepted in one loop iteration
BACKLOG = 4096  # a crowd beyond it would wait for TCP to retry, and could not tell why
PAUSE_S = 1.0  # how long to stop accepting after running out of file descriptors or memory
_OUT_OF_RESOURCES = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class PendingSocket:
    """An accepted socket that is waiting for its first byte."""

    def __init__(
        self,
        accepted: socket.socket,
        limit_s: float,
        on_heard: Callable[[PendingSocket, int], None],
        on_gone: Callable[[PendingSocket, str], None],
    ) -> None:
        self._socket = accepted
        self._on_first_byte = on_heard
        self._on_gone = on_gone
        self._loop = loop = asyncio.get_running_loop()
        self._is_done = self._is_taken = False
        self._timer = loop.call_later(limit_s, self._on_timeout)
        loop.add_reader(accepted, self._on_byte)

    @property
    def address(self) -> object:
        try:
            return self._socket.getpeername()
        except OSError:
            return None

    @property
    def is_disconnected(self) -> bool:
        poller = select.poll()
        poller.register(self._socket, getattr(select, "POLLRDHUP", 0))
        return bool(poller.poll(0))

    def take(self) -> socket.socket:
        self._is_taken = True
        self._timer.cancel()
        self._loop.remove_reader(self._socket)
        return self._socket

    def refuse(self, code: RefusalCode, message: str) -> None:
        """Send the client a refusal with this code and error message, and close its socket."""
        if not self._is_taken:
            send_and_close(self.take(), b"" if self._is_done else pack(refusal(code, message)))

    def leave(self) -> None:
        if not self._is_taken:
            self.take().close()

    def _on_byte(self) -> None:
        if self._is_done:
            return
        try:
            first = self._socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return
        except OSError as error:
            self._end(str(error))
            return
        if first:
            self._loop.remove_reader(self._socket)  # the peeked byte would keep the socket readable
            self._timer.cancel()
            self._is_done = True
            self._on_first_byte(self, first[0])
        else:
            self._end("the client closed the connection without sending any data")

    def _on_timeout(self) -> None:
        self._on_byte()  # data may have arrived while the event loop was blocked
        if not self._is_done:
            self._end("the client sent no data within the handshake timeout")

    def _end(self, reason: str) -> None:
        self._is_done = True
        address = self.address
        self.take().close()
        self._on_gone(self, f"{address}: {reason}")


def send_and_close(one: socket.socket, final_frame: bytes) -> None:
    with suppress(OSError):
        one.send(final_frame)
        one.recv(1 << 16)  # closing with unread input would discard the data just sent
    one.close()


class SocketAcceptor:
    def __init__(self, on_socket: Callable[[socket.socket], None]) -> None:
        self._on_socket = on_socket
        self._sockets: list[socket.socket] = []
        self._pause: asyncio.TimerHandle | None = None

    async def open(self, host: str, port: int) -> int:
        """Listen on all addresses of `host`, and return the port. Port 0 picks a free one."""
        self._loop = loop = asyncio.get_running_loop()
        found = await loop.getaddrinfo(
            host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        try:
            for family, _, _, _, address in dict.fromkeys(found):
                endpoint = (address[0], port, *address[2:])
                sock = socket.create_server(endpoint, family=family, backlog=BACKLOG)
                self._sockets.append(sock)
                sock.setblocking(False)
                port = port or sock.getsockname()[1]
        except OSError:
            self.close()
            raise
        self._watch()
        return port

    def close(self) -> None:
        if self._pause is not None:
            self._pause.cancel()
        for one in self._sockets:
            self._loop.remove_reader(one)
            one.close()
        self._sockets = []

    def _watch(self) -> None:
        self._pause = None
        for one in self._sockets:
            self._loop.add_reader(one, self._accept, one)

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(ACCEPT_BATCH):
            try:
                accepted, _ = listening.accept()
            except OSError as error:
                if error.errno in _OUT_OF_RESOURCES:
                    self._pause_accepting()
                return  # the backlog is empty, or the client has already disconnected
            accepted.setblocking(False)
            with suppress(OSError):  # the socket may have been closed
                # Asyncio sets this option only on sockets that it has created itself.
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._on_socket(accepted)

    def _pause_accepting(self) -> None:
        """Stop accepting for PAUSE_S, to avoid a busy loop while out of file descriptors."""
        for one in self._sockets:
            self._loop.remove_reader(one)
        self._pause = self._loop.call_later(PAUSE_S, self._watch)
