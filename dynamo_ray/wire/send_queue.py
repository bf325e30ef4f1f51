"""A connection's queue of outgoing frames, and its flow control.

Backpressure works as follows:

- A call fails immediately if too many calls are in flight or too many bytes are queued. The limit
  on bytes also applies to one-way messages.
- Replies and pings are always queued, so that an overloaded member does not look dead.
- If too many replies are queued, the side that accepted the connection stops reading requests. The
  side that connected always keeps reading, so that the two cannot deadlock.
- The connection is closed if the other side accepts no data for `Options.stall_s` seconds.
"""

import asyncio
import socket
import sys
from collections.abc import Callable, Sequence
from contextvars import Context
from typing import Any, cast

from dynamo_ray.wire.calls import PendingCalls
from dynamo_ray.wire.errors import Failure, FrameError, FrameFault
from dynamo_ray.wire.flush_scheduler import scheduler_for
from dynamo_ray.wire.frames import HEADER_BYTES, pack
from dynamo_ray.wire.options import Options, ignore
from dynamo_ray.wire.tls.ciphers import Cipher
from dynamo_ray.wire.tls.transport import TlsTransport

CLOSED_HERE = "closed by this side"
CLOSED_THERE = "closed by the other side"
_INTERNET = (socket.AF_INET, socket.AF_INET6)
_ACKED = slice(120, 128)  # tcpi_bytes_acked in Linux's struct tcp_info


class QueuedConnection(asyncio.Protocol):
    """The sending half of a Connection. It is a base class, because delegation would be slower."""

    def __init__(self, options: Options, max_frame_bytes: int, is_accepting: bool) -> None:
        self._accepting = is_accepting
        self._calls = PendingCalls(last=0 if is_accepting else -1)
        self.closed_by: str | None = None  # why it was closed; None while it is open
        self._options = options
        self._max_out_bytes = options.max_out_bytes
        self._max_frame = max_frame_bytes + HEADER_BYTES
        self._out: list[bytes] = []
        self._out_bytes = 0
        self._write: Callable[[bytes | memoryview], None] = ignore
        # The unwritten rest of a chunk, if the transport paused in the middle of it.
        self._unwritten: bytes | memoryview = b""
        # Writes the bytes that a borrower could not send, which are already encrypted.
        self._write_unsent: Callable[[bytes], None] = ignore
        self._cipher: Cipher | None = None
        self._paused = False
        # Reading is paused while the other side is not consuming our replies.
        self._reading_paused = False
        self._stall: asyncio.TimerHandle | None = None

    @property
    def max_frame_bytes(self) -> int:
        """The size of the largest frame that the other side accepts."""
        return self._max_frame

    @property
    def unsent_bytes(self) -> int:
        written = self._transport.get_write_buffer_size() if self._paused else 0
        return self._out_bytes + len(self._unwritten) + written

    def reply(self, call: int, kind: int, fields: Sequence[Any]) -> None:
        """Send a reply, even if the send queue is full. Raises FrameError if it is too long."""
        if self.closed_by is not None or not call:
            return
        self.reply_frame(pack((call, kind, *fields)))

    def reply_frame(self, frame: bytes) -> None:
        if len(frame) > self._max_frame:
            detail = f"the reply has {len(frame)} bytes, but the receiver allows {self._max_frame}"
            raise FrameError(FrameFault.TOO_LONG, detail)
        self.reply_frames(frame)

    def reply_frames(self, frames: bytes) -> None:
        """Queue already encoded replies. The caller must have checked the frame size limit."""
        if self.closed_by is None:
            self._queue(frames)
            if self._accepting and (self._paused or self._out_bytes > self._max_out_bytes):
                self._pause_reading()

    def reply_now(self, frames: bytes) -> None:
        """Write already encoded replies immediately, or queue them behind any unsent messages."""
        if self._out or self._paused or self.closed_by is not None:
            self.reply_frames(frames)
            return
        self._write(frames)
        if self._paused and self._accepting:  # this write filled the transport's buffer
            self._pause_reading()

    def send_now(self, frames: bytes, last: int) -> None:
        """Send already encoded requests, at once if possible. `last` is their highest call id.

        No callbacks are registered for the replies. Use `await_call` to add them.
        """
        self._calls.last = last
        if self._out or self._paused:
            self._queue(frames)
        else:
            self._calls.sent = last
            self._write(frames)

    def send_soon(self, frames: bytes, last: int) -> None:
        """Queue encoded calls for the next batched write. `last` is their highest call id."""
        self._calls.last = last
        self._queue(frames)

    def abort(self, reason: str = CLOSED_HERE) -> None:
        self._end(reason)
        self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A cast is needed because uvloop's transports do not inherit from asyncio.Transport.
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=self._options.high_water_bytes)
        self._write = self._write_unsent = self._transport.write
        self._loop = asyncio.get_running_loop()
        self._flusher = scheduler_for(self._loop)
        if isinstance(transport, TlsTransport):
            self._cipher, self._write_unsent = transport.cipher, transport.write_records
            self._write = self._write_pieces

    def pause_writing(self) -> None:
        self._paused = True
        if self._stall is None:
            self._start_stall_timer()

    def resume_writing(self) -> None:
        self._paused = False
        if self._stall is not None:
            self._stall.cancel()
            self._stall = None
        if self._unwritten:
            self._write_pieces(self._unwritten)
        self.flush()
        self._resume_reading()

    def flush(self) -> None:
        out = self._out
        if not out or self._paused:
            return
        self._out, self._out_bytes = [], 0
        self._calls.sent = self._calls.last
        self._write(out[0] if len(out) == 1 else b"".join(out))
        if self._reading_paused:
            self._loop.call_soon(self._resume_reading)

    def _write_pieces(self, chunk: bytes | memoryview) -> None:
        """Write `chunk` to a TLS transport in pieces, to limit how much it encrypts and buffers."""
        size = self._options.high_water_bytes
        while len(chunk) > size and not self._paused:
            self._transport.write(memoryview(chunk)[:size])
            chunk = memoryview(chunk)[size:]
        if self._paused:
            self._unwritten = chunk
        else:
            self._unwritten = b""
            self._transport.write(chunk)

    def _pause_reading(self) -> None:
        if not self._reading_paused and self.unsent_bytes > self._max_out_bytes:
            self._reading_paused = True
            self._transport.pause_reading()

    def _queue_first(self, frame: bytes) -> None:
        """Send a frame ahead of all queued frames, so that pings are not delayed by the queue."""
        if not self._out and not self._paused:
            self._calls.sent = self._calls.last
            self._write(frame)
            return
        self._queue(frame)
        self._out.insert(0, self._out.pop())

    def _queue(self, frame: bytes) -> None:
        if not self._out and not self._paused:
            self._flusher.add(self, self._loop)
        self._out.append(frame)
        self._out_bytes += len(frame)

    def _refusal(self, size: int) -> Failure | None:
        if size > self._max_frame:
            return Failure.TOO_LONG
        unsent = self.unsent_bytes
        too_much = unsent + size > self._max_out_bytes
        return Failure.OVERLOADED if unsent and too_much else None

    def _start_stall_timer(self) -> None:
        unsent, acked = self._transport.get_write_buffer_size(), bytes_acked(self._transport)
        self._stall = self._loop.call_later(
            self._options.stall_s, self._on_stall, unsent, acked, context=Context()
        )

    def _on_stall(self, unsent: int, acked: int) -> None:
        self._stall = None
        if self.closed_by is None and self._paused:
            has_shrunk = self._transport.get_write_buffer_size() < unsent
            if has_shrunk or bytes_acked(self._transport) != acked:
                self._start_stall_timer()
            else:
                self.abort(f"the other side accepted no data for {self._options.stall_s:g} s")

    def _resume_reading(self) -> None:
        raise NotImplementedError

    def _end(self, reason: str) -> None:
        raise NotImplementedError


def bytes_acked(transport: asyncio.Transport) -> int:
    """Return the number of bytes that the other side has acknowledged over TCP, or 0 if unknown.

    On a slow network this shows progress even while the transport's buffer does not shrink.
    """
    connected = transport.get_extra_info("socket")
    if sys.platform != "linux" or getattr(connected, "family", None) not in _INTERNET:
        return 0
    info = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _ACKED.stop)
    return int.from_bytes(info[_ACKED], sys.byteorder)
