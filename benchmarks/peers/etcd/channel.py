"""A minimal gRPC client: small unary calls, pipelined on one unencrypted HTTP/2 connection.

grpcio needs about as much CPU time for a put as etcd's servers, and would limit their throughput.
"""

import asyncio
import itertools
import struct
from collections import deque
from typing import Any

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME = struct.Struct(">IBI")  # length and type, flags, stream
MESSAGE = struct.Struct(">xI")  # an unset compression flag, length
DATA, HEADERS, RST_STREAM, SETTINGS, PING, WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
MAX_FRAME_BYTES, FIRST_WINDOW_BYTES = 16_384, 65_535
CREDIT_BYTES = 2**24
# Header compression (RFC 7541).
POST_OVER_HTTP, NEW_ENTRY, INDEXED, STATIC_ENTRIES = b"\x83\x86", 0x40, 0x80, 61
COMMON_HEADERS = (
    (b":authority", b"localhost"),
    (b"content-type", b"application/grpc"),
    (b"te", b"trailers"),
)


class Channel(asyncio.Protocol):
    """A connection on which the calls of one turn of the event loop share a socket write."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._streams = itertools.count(1, 2)
        self._calls: dict[int, asyncio.Future[bytes]] = {}
        self._replies: dict[int, bytes] = {}
        self._unsent: deque[tuple[int, bytes]] = deque()  # (bytes of the window needed, frames)
        self._unparsed = b""
        self._send_window = self._receive_window = FIRST_WINDOW_BYTES
        self._header_table: list[tuple[bytes, bytes]] = []
        self._encoded_headers: dict[bytes, bytes] = {}

    def call(self, path: bytes, message: bytes) -> asyncio.Future[bytes]:
        """Send a request, and return its future reply. A call that fails raises ConnectionError."""
        body = MESSAGE.pack(len(message)) + message
        if len(body) > MAX_FRAME_BYTES:
            raise ValueError(f"this client cannot send requests over {MAX_FRAME_BYTES:,} bytes")
        if self._transport.is_closing():
            raise ConnectionError("the connection is closed")
        if not self._unsent:
            self._loop.call_soon(self._flush)
        stream = next(self._streams)
        head = _frame(HEADERS, END_HEADERS, stream, self._headers(path))
        self._unsent.append((len(body), head + _frame(DATA, END_STREAM, stream, body)))
        reply = self._calls[stream] = self._loop.create_future()
        return reply

    def close(self) -> None:
        self._transport.abort()

    def connection_made(self, transport: Any) -> None:
        self._transport: asyncio.Transport = transport
        transport.write(PREFACE + _frame(SETTINGS, 0, 0, b""))

    def connection_lost(self, exc: Exception | None) -> None:
        for stream in list(self._calls):
            self._finish(stream, b"")

    def data_received(self, data: bytes) -> None:
        data, at = self._unparsed + data, 0
        while (start := at + FRAME.size) <= len(data):
            length_and_type, flags, stream = FRAME.unpack_from(data, at)
            if (end := start + (length_and_type >> 8)) > len(data):
                break
            self._on_frame(length_and_type & 0xFF, flags, stream, data[start:end])
            at = end
        self._unparsed = data[at:]
        if self._receive_window < CREDIT_BYTES:
            self._receive_window += CREDIT_BYTES
            self._transport.write(_frame(WINDOW_UPDATE, 0, 0, CREDIT_BYTES.to_bytes(4)))

    def _on_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == DATA:
            self._receive_window -= len(payload)
            self._replies[stream] = self._replies.get(stream, b"") + payload
        elif kind == HEADERS and flags & END_STREAM:
            # A unary call that fails has no message, so its status need not be decoded.
            self._finish(stream, self._replies.pop(stream, b""))
        elif kind == RST_STREAM:
            self._finish(stream, b"")
        elif kind == WINDOW_UPDATE and stream == 0:
            self._send_window += int.from_bytes(payload)
            self._flush()
        elif kind in (SETTINGS, PING) and not flags & ACK:
            self._transport.write(_frame(kind, ACK, 0, payload if kind == PING else b""))

    def _finish(self, stream: int, body: bytes) -> None:
        reply = self._calls.pop(stream, None)
        if reply is None or reply.cancelled():
            return
        if body:
            reply.set_result(body[MESSAGE.size :])
        else:
            reply.set_exception(ConnectionError("the server refused the call or disconnected"))

    def _flush(self) -> None:
        ready = []
        while self._unsent and self._unsent[0][0] <= self._send_window:
            needed, frames = self._unsent.popleft()
            self._send_window -= needed
            ready.append(frames)
        if ready and not self._transport.is_closing():
            self._transport.write(b"".join(ready))

    def _headers(self, path: bytes) -> bytes:
        """Return a request's headers, compressed so that the server parses each only once."""
        if known := self._encoded_headers.get(path):
            return known
        headers = (b":path", path), *COMMON_HEADERS
        first_use = POST_OVER_HTTP + b"".join(map(self._header, headers))
        self._encoded_headers[path] = POST_OVER_HTTP + b"".join(map(self._header, headers))
        return first_use

    def _header(self, header: tuple[bytes, bytes]) -> bytes:
        if header in self._header_table:
            return bytes([INDEXED | (STATIC_ENTRIES + 1 + self._header_table.index(header))])
        self._header_table.insert(0, header)
        self._encoded_headers.clear()  # the new entry has shifted all indexes
        name, value = header
        return bytes([NEW_ENTRY, len(name), *name, len(value), *value])


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return FRAME.pack(len(payload) << 8 | kind, flags, stream) + payload
