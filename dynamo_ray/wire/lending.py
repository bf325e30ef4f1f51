"""Lends a connection's socket to the C extension, so that simple requests can bypass Python.

The C code may run on the event loop's thread or on an application thread.
"""

from collections.abc import Callable
from typing import NamedTuple

from dynamo_ray.wire.frames import FrameReader
from dynamo_ray.wire.handshake import ClientInfo, Welcome
from dynamo_ray.wire.options import Options
from dynamo_ray.wire.send_queue import CLOSED_THERE, QueuedConnection
from dynamo_ray.wire.tls.ciphers import Cipher, PythonCipher

# Takes the socket back from other threads. Returns their unprocessed input, and whether the socket
# is closed.
GiveBack = Callable[[], tuple[bytes, bool]]


class BorrowedSocket(NamedTuple):
    """The state that C code needs to use a connection's socket (native/loop/socket.h)."""

    fd: int
    last_call: int
    remote_ms: int
    heard_at: float
    cipher: Cipher | None = None


class LendableConnection(QueuedConnection):
    """A base class of Connection that lets the C fast path temporarily use the socket directly."""

    def __init__(self, remote: Welcome | ClientInfo, options: Options, now: float) -> None:
        super().__init__(options, remote.max_frame_bytes, not isinstance(remote, Welcome))
        self.remote_ms = remote.remote_ms  # the other side's last reported monotonic time
        self.heard_at = now  # the local monotonic time at which that report arrived
        self.chunks = 0  # the number of chunks received, used to check liveness
        self.arrived_at = self.heard_at  # when the last chunk arrived
        self._waiting = self._calls.waiting
        self._max_in_flight = options.max_in_flight
        self._reader = FrameReader(options.max_frame_bytes)
        self._fd: int | None = None  # None if C code cannot use the socket
        self._give_back: GiveBack | None = None  # set while other threads use the socket
        self._unread = b""  # input that they have read but not processed

    @property
    def allows_threads(self) -> bool:
        """Whether application threads may use the socket directly; False if TLS runs in Python."""
        return not isinstance(self._cipher, PythonCipher)

    def lend(self) -> BorrowedSocket | None:
        """Hand the socket and its state to the C code. Return None if the connection is busy.

        The connection must not be used until `take_back` has been called.
        """
        if self._fd is None or self.closed_by is not None or not self._reader.at_boundary:
            return None
        if self._out or self._paused or self._reading_paused or self._unread:
            return None
        if self._transport.get_write_buffer_size() or len(self._waiting) >= self._max_in_flight:
            return None
        return BorrowedSocket(
            self._fd, self._calls.last, self.remote_ms, self.heard_at, self._cipher
        )

    def take_back(self, last_call: int, chunks: int, arrived_at: float, unsent: bytes) -> None:
        """Take the socket back from the C fast path, and send the leftover bytes `unsent`."""
        self._calls.last = self._calls.sent = last_call
        if chunks:
            self.chunks += chunks
            self.arrived_at = arrived_at
        if unsent:
            self._write_unsent(unsent)
            if self._paused and self._accepting:
                self._pause_reading()

    def suspend(self, give_back: GiveBack) -> None:
        """Stop the event loop from reading the socket, so that application threads can use it.

        `reclaim` later calls `give_back` to make the threads release the socket.
        """
        self._give_back = give_back
        self._transport.pause_reading()

    def reclaim(self) -> None:
        """Return the socket to the event loop, if it is currently lent to application threads."""
        give_back, self._give_back = self._give_back, None
        if give_back is None:
            return
        self._unread, is_closed = give_back()
        if is_closed:
            self.abort(CLOSED_THERE)
        elif self._unread:
            self._loop.call_soon(self._read_again)  # the caller does not expect callbacks
        else:
            self._read_again()

    def _read_again(self) -> None:
        unread, self._unread = self._unread, b""
        if not self._transport.is_closing():
            self._transport.resume_reading()
            if unread:
                self.data_received(unread)
