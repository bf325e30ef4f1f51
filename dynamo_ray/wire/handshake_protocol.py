"""Runs the authentication handshake on a socket, then passes the socket to a Connection.

It decodes one small frame at a time, so an unauthenticated client costs only a few kB and a timer.
"""

import asyncio
import errno
import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

from dynamo_ray.process import runtime
from dynamo_ray.wire.connections import Connection, Handler
from dynamo_ray.wire.errors import (
    BusyError,
    CertificateError,
    EncryptedError,
    FrameError,
    NoDescriptorError,
    RefusalCode,
    RefusedError,
    UnacceptedError,
    UnreachableError,
    WireError,
)
from dynamo_ray.wire.flush_scheduler import scheduler_for
from dynamo_ray.wire.frames import PREAUTH_FRAME_BYTES, PREAUTH_LIST_ITEMS, FrameReader, pack
from dynamo_ray.wire.handshake import (
    NONCE_BYTES,
    AcceptingHandshake,
    ClientInfo,
    ConnectingHandshake,
    EncryptionInfo,
    Welcome,
    refusal,
)
from dynamo_ray.wire.keys import Credentials
from dynamo_ray.wire.options import DEFAULTS, Options, ignore
from dynamo_ray.wire.tls.encryption import (
    REJECTED_HINT,
    TLS_ERRORS,
    channel_binding,
    check_names,
    client_context,
    is_tls_error,
    known_encryption,
    remember,
    sends_certificate,
    tls_error,
)
from dynamo_ray.wire.tls.transport import TlsTransport
from dynamo_ray.wire.transports import open_transport

CLOSED = "the other side closed the connection during the handshake"
ConnectionFactory = Callable[[Welcome | ClientInfo], Connection]
OnDone = Callable[["HandshakeProtocol", Connection | WireError], None]
# A server's handshake messages may be larger, because one of them can contain CA certificates.
_SERVER_FRAME_BYTES = 128 << 10
# With these settings, the kernel detects an unreachable machine after 25 s.
_KEEPALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}
_KEEPALIVE["TCP_KEEPALIVE"] = _KEEPALIVE["TCP_KEEPIDLE"]  # its name on macOS


class HandshakeProtocol(asyncio.Protocol):
    def __init__(
        self,
        handshake: ConnectingHandshake | AcceptingHandshake,
        build: ConnectionFactory,
        ended: OnDone,
        limit_s: float,
        max_frame_bytes: int = PREAUTH_FRAME_BYTES,
    ) -> None:
        self._handshake = handshake
        self._build = build
        self._ended: OnDone | None = ended
        self._limit_s = limit_s
        self.lost: WireError = UnreachableError(CLOSED)
        self._reader = FrameReader(max_frame_bytes, PREAUTH_LIST_ITEMS)

    @property
    def address(self) -> object:
        return self.transport.get_extra_info("peername")

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A cast is needed because uvloop's transports do not inherit from asyncio.Transport.
        self.transport = transport = cast(asyncio.Transport, transport)
        _keep_alive(transport)
        self._timer = asyncio.get_running_loop().call_later(self._limit_s, self._on_timeout)
        if isinstance(self._handshake, ConnectingHandshake):
            self._handshake.channel = channel_binding(transport)
            transport.write(pack(self._handshake.hello))

    def data_received(self, chunk: bytes) -> None:
        while self._ended is not None:
            try:
                messages = self._reader.feed(chunk, most=1)
            except FrameError as error:
                self.drop(error)
                return
            if not messages:
                return
            chunk = b""
            self._on_message(messages[0])

    def connection_lost(self, error: Exception | None) -> None:
        self._end(self.lost)

    def drop(self, error: WireError) -> None:
        self._end(error)
        self.transport.abort()

    def refuse(self, code: RefusalCode, sentence: str) -> None:
        self._end(RefusedError(code, sentence))
        self.transport.write(pack(refusal(code, sentence)))
        self.transport.close()

    def _on_message(self, message: list[object]) -> None:
        answer = self._handshake.on_message(message, int(runtime.monotonic() * 1000))
        if answer is not None:
            self.transport.write(pack(answer))
        outcome = self._handshake.outcome
        if isinstance(outcome, RefusedError):
            self._end(outcome)
            self.transport.close()
        elif outcome is not None:
            self._switch_to(self._build(outcome))

    def _switch_to(self, connection: Connection) -> None:
        self.transport.set_protocol(connection)
        connection.connection_made(self.transport)
        self._end(connection)
        rest = self._reader.rest()
        if rest:
            connection.data_received(rest)

    def _on_timeout(self) -> None:
        address = self.address
        where = f"{address[0]}:{address[1]}" if isinstance(address, tuple) else "the other side"
        self.drop(
            UnreachableError(
                f"the authentication handshake with {where} took longer than {self._limit_s:g} s;"
                " check whether that process is overloaded or cut off from the network"
            )
        )

    def _end(self, result: Connection | WireError) -> None:
        ended, self._ended = self._ended, None
        if ended is not None:
            self._timer.cancel()
            ended(self, result)


async def connect(
    host: str,
    port: int,
    credentials: Credentials,
    *,
    handler: Handler = ignore,
    options: Options = DEFAULTS,
    patience_s: float = 0.0,
    server_id: bytes | None = None,
    on_reached: Callable[[], None] = ignore,
) -> Connection:
    """Connect to a member, authenticate, and return the Connection.

    `handler` receives the member's requests. The timeout is `options.connect_s`. If `patience_s` is
    set, the handshake gets its own timeout of that length. Raises UnreachableError on a timeout,
    or if the member's id is not `server_id`, and RefusedError if either side rejects the other.
    """
    attempt = _Attempt((host, port), credentials, handler, options, patience_s, on_reached)
    made = await attempt.connection()
    if server_id is not None and made.welcome and made.welcome.identity.server_id != server_id:
        made.abort("connected to a different member than expected")
        raise UnreachableError(
            f"cannot reach the expected member at {host}:{port}, because another member now"
            " listens at that address; wait until the expected member has restarted and"
            " announced its new address"
        )
    return made


@dataclass
class _Attempt:
    _address: tuple[str, int]
    _credentials: Credentials
    _handler: Handler
    _options: Options
    _patience_s: float
    _report_reached: Callable[[], None]
    _is_reached: bool = False

    @property
    def _where(self) -> str:
        return f"{self._address[0]}:{self._address[1]}"

    async def connection(self) -> Connection:
        encryption = known_encryption(self._credentials)
        if encryption is not None:  # time in the handshake queue is outside the time limit
            await scheduler_for(asyncio.get_running_loop()).connecting.turn()
        try:
            async with asyncio.timeout(self._options.connect_s) as self._limit:
                return await self._negotiate(encryption)
        except TimeoutError:
            waited_s = self._patience_s if self._is_reached else self._options.connect_s
            message = f"{self._where} did not answer within {waited_s:g} s"
            kind = BusyError if self._is_reached else UnreachableError
            raise kind(message) from None

    async def _negotiate(self, encryption: EncryptionInfo | None) -> Connection:
        if encryption is not None:
            try:
                return await self._connect(encryption)
            except WireError as error:
                if encryption.is_fixed or not is_tls_error(error):
                    raise
            remember(self._credentials, None)  # the method may have changed, so retry in plaintext
        try:
            return await self._connect()
        except EncryptedError as error:
            encryption = EncryptionInfo(error.how, error.authority)
        connection = await self._connect(encryption)
        remember(self._credentials, encryption)
        return connection

    async def _connect(self, encryption: EncryptionInfo | None = None) -> Connection:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Connection] = loop.create_future()
        connection = None
        transport: asyncio.Transport | None = None
        try:
            context = None if encryption is None else client_context(encryption, self._credentials)
            tcp_socket = await runtime.connect(*self._address)
            self._on_reached()
            protocol = self._new_protocol(future, encryption)
            if encryption is None or context is None:
                transport = await open_transport(protocol, tcp_socket)
            else:
                await TlsTransport(protocol, context, self._address[0]).start(tcp_socket)
                transport = protocol.transport
                if encryption.names:
                    check_names(transport, self._address, encryption.names)
            connection = await future
            return connection
        except CertificateError as error:
            raise RefusedError(RefusalCode.CERTIFICATE, str(error)) from error
        except WireError, TimeoutError:
            raise
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):
                raise NoDescriptorError(
                    f"this process has no free file descriptor for a connection ({error.strerror});"
                    " close some files or clients, or raise `ulimit -n`"
                ) from error
            if encryption is not None and isinstance(error, TLS_ERRORS):
                raise tls_error(error, self._where, encryption) from error
            raise UnreachableError(
                f"cannot connect to {self._where}: {error}; check that a member listens there"
            ) from error
        finally:
            if connection is None:
                _cancel_attempt(future, transport)

    def _on_reached(self) -> None:
        self._report_reached()
        if self._patience_s:
            self._is_reached = True
            self._limit.reschedule(asyncio.get_running_loop().time() + self._patience_s)

    def _new_protocol(
        self, future: asyncio.Future[Connection], encryption: EncryptionInfo | None
    ) -> HandshakeProtocol:
        role, options = self._credentials.role, self._options

        def build(welcome: Welcome | ClientInfo) -> Connection:
            return Connection(welcome, role, self._handler, options=options)

        def ended(protocol: HandshakeProtocol, result: Connection | WireError) -> None:
            if future.done():
                protocol.transport.abort()
            elif isinstance(result, Connection):
                future.set_result(result)
            else:
                future.set_exception(result)

        handshake = ConnectingHandshake(
            self._credentials,
            runtime.random_bytes(NONCE_BYTES),
            max_frame_bytes=options.max_frame_bytes,
        )
        limit_s = max(options.connect_s, self._patience_s)
        protocol = HandshakeProtocol(handshake, build, ended, limit_s, _SERVER_FRAME_BYTES)
        if encryption is not None and sends_certificate(encryption, self._credentials):
            # With TLS 1.3, a rejected client certificate shows up only as a closed connection.
            protocol.lost = UnacceptedError(CLOSED + REJECTED_HINT)
        return protocol


def _cancel_attempt(
    future: asyncio.Future[Connection], transport: asyncio.Transport | None
) -> None:
    future.cancel()
    if future.cancelled():
        # Do not wait for the handshake to end, because the event loop may be about to stop.
        if transport is not None:
            transport.abort()
    elif future.exception() is None:
        future.result().abort()


def _keep_alive(transport: asyncio.Transport) -> None:
    connected = transport.get_extra_info("socket")
    if connected is None or connected.family not in (socket.AF_INET, socket.AF_INET6):
        return
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _KEEPALIVE.items():
        if hasattr(socket, option):
            connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
