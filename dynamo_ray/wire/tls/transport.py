"""A TLS transport that lets Python and the C extension share one encrypted connection.

The TLS transports of asyncio and uvloop keep data in private buffers, which C code cannot reach.
This one wraps the event loop's TCP transport, and buffers only an incomplete TLS record, inside its
Cipher object. So the socket and that object are all that C code needs to continue the stream.
"""

import asyncio
import socket
import ssl
from contextlib import suppress
from typing import Any, cast

from dynamo_ray.wire.tls.ciphers import Cipher, new_cipher
from dynamo_ray.wire.transports import open_transport


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """A TLS layer between an asyncio TCP transport and the application's `protocol`.

    `hostname` is the server's name, or None on the server's side.
    """

    cipher: Cipher  # set when the handshake is complete

    def __init__(
        self, protocol: asyncio.Protocol, context: ssl.SSLContext, hostname: str | None = None
    ) -> None:
        super().__init__()
        self._protocol = protocol
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, hostname is None, hostname or None
        )
        self._is_established = False
        self._handshake: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def start(self, connected: socket.socket, limit_s: float | None = None) -> None:
        """Take over a socket and run the TLS handshake. Raises OSError if that fails."""
        loop = asyncio.get_running_loop()
        timer = None if limit_s is None else loop.call_later(limit_s, self._on_timeout)
        try:
            await open_transport(self, connected)
            try:
                await self._handshake
            except BaseException:
                self.abort()
                raise
        finally:
            self._handshake.cancel()
            if timer is not None:
                timer.cancel()

    # ---- as the transport of `protocol`

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._plain.is_closing():
            return
        self.write_records(self.cipher.encrypt(data))
        if self.cipher.problem is not None:
            self.abort()

    def write_records(self, records: bytes) -> None:
        """Send bytes that the cipher has already encrypted."""
        if records and not self._plain.is_closing():
            self._plain.write(records)

    def close(self) -> None:
        """Send the buffered data and a TLS close_notify, and close without awaiting a reply."""
        if self.cipher.problem is not None:
            self.abort()
        elif not self._plain.is_closing():
            with suppress(ssl.SSLError):
                self._tls.unwrap()
            self.write_records(self._outgoing.read())
            self._plain.close()

    def abort(self) -> None:
        self._plain.abort()

    def is_closing(self) -> bool:
        return self._plain.is_closing()

    def pause_reading(self) -> None:
        self._plain.pause_reading()

    def resume_reading(self) -> None:
        self._plain.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._plain.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._plain.set_write_buffer_limits(high, low)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._tls if name == "ssl_object" else self._plain.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    # ---- as the protocol of the plain transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A cast is needed because uvloop's transports do not inherit from asyncio.Transport.
        self._plain = cast(asyncio.Transport, transport)
        self._continue_handshake(b"")

    def data_received(self, data: bytes) -> None:
        if not self._is_established:
            self._continue_handshake(data)
            return
        if plain := self.cipher.decrypt(data):
            self._protocol.data_received(plain)
        if self.cipher.is_ended:
            self.close()

    def eof_received(self) -> None:
        if self._is_established:
            self.close()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        protocol, self._protocol = self._protocol, asyncio.Protocol()  # ends a reference cycle
        if not self._is_established:
            self._fail_handshake(error or ConnectionResetError("closed during the TLS handshake"))
        elif self.cipher.problem is not None:
            protocol.connection_lost(ConnectionAbortedError(f"TLS failed: {self.cipher.problem}"))
        else:
            protocol.connection_lost(None if self.cipher.is_ended else error)

    def _continue_handshake(self, received: bytes) -> None:
        if self._handshake.done():  # it has failed or was cancelled
            return
        self._incoming.write(received)
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self.write_records(self._outgoing.read())
            return
        except ssl.SSLError as error:
            self._fail_handshake(error)
            return
        self.write_records(self._outgoing.read())
        self.cipher = new_cipher(self._tls, self._incoming, self._outgoing)
        try:
            self._protocol.connection_made(self)
        except Exception as error:
            self._fail_handshake(error)
            return
        self._is_established = True
        self._handshake.set_result(None)
        self.data_received(b"")  # records may have followed the handshake's last message

    def _on_timeout(self) -> None:
        self._fail_handshake(ConnectionAbortedError("the TLS handshake took too long"))

    def _fail_handshake(self, error: Exception) -> None:
        if not self._handshake.done():
            self._handshake.set_exception(error)
