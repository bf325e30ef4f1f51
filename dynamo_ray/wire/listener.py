"""Listens on a port, and authenticates incoming connections.

The number of unauthenticated connections ("strangers") is limited. A stranger is disconnected if it
violates the protocol, or if any step of its handshake takes longer than `Options.handshake_s`.
Changing the listener's identity, secrets or certificate affects only new connections.
"""

import asyncio
import errno
import logging
import math
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any

from dynamo_ray.core.ordered import OrderedSet
from dynamo_ray.process import runtime
from dynamo_ray.wire.connections import Connection, Handler
from dynamo_ray.wire.errors import (
    TOO_MANY,
    EncryptedError,
    FrameError,
    FrameFault,
    PortInUseError,
    RefusalCode,
    RefusedError,
    UnreachableError,
    WireError,
)
from dynamo_ray.wire.flush_scheduler import scheduler_for
from dynamo_ray.wire.frames import pack
from dynamo_ray.wire.handshake import (
    NONCE_BYTES,
    AcceptingHandshake,
    ClientInfo,
    Identity,
    Welcome,
    refusal,
)
from dynamo_ray.wire.handshake_protocol import HandshakeProtocol
from dynamo_ray.wire.keys import keys_by_id
from dynamo_ray.wire.open_files import shortage
from dynamo_ray.wire.options import DEFAULTS, Options, ignore
from dynamo_ray.wire.socket_acceptor import BACKLOG, PendingSocket, SocketAcceptor, send_and_close
from dynamo_ray.wire.tls.encryption import NO_TLS, TLS_BYTE, ServerTls
from dynamo_ray.wire.tls.transport import TlsTransport

_log = logging.getLogger("dynamo_ray.wire")
_CLOSE_S = 1.0
ADVICE_S = 600.0  # how long the status shows a lack of file descriptors


@dataclass(frozen=True)
class ListenerConfig:
    identity: Identity
    secrets: Sequence[bytes]
    on_open: Callable[[Connection], None] = ignore
    on_close: Callable[[Connection, str], None] = ignore


class Listener:
    """A server that accepts and authenticates connections. Created by serve()."""

    def __init__(self, handler: Handler, config: ListenerConfig, options: Options) -> None:
        self.identity = config.identity
        self.connections = OrderedSet[Connection]()
        self.counts: Counter[str] = Counter()
        self.strangers = OrderedSet[PendingSocket | HandshakeProtocol]()
        self.options = options
        self.lock = ServerTls(options.encrypt)
        self.host, self.port = "", 0
        self._handler = handler
        self._config = config
        self._acceptor = SocketAcceptor(self._on_socket)
        self._further_acceptor = SocketAcceptor(self._on_socket)
        self._last_warning = ""
        self._shortage, self._shortage_at = "", 0.0
        self._turned_away_at = -math.inf
        self._server: asyncio.Server | None = None
        self._handshakes = OrderedSet[asyncio.Task[None]]()
        self.valid_keys: dict[bytes, tuple[str, bytes]] = {}
        self.set_keys(config.secrets)

    def set_keys(self, secrets: Sequence[bytes]) -> None:
        keys = keys_by_id(secrets)
        self.valid_keys.clear()  # in place, because the handshakes under way share it
        self.valid_keys.update(keys)
        self.lock.set_keys(key for _, key in keys.values())

    async def open(self, host: str, port: int) -> None:
        self.lock.check_address(host)
        loop = asyncio.get_running_loop()
        try:
            # Out of file descriptors, asyncio's own server logs thousands of errors a second.
            if self.lock.uses_tls or isinstance(loop, asyncio.SelectorEventLoop):
                self.port = await self._acceptor.open(host, port)
            else:
                self._server = await loop.create_server(
                    lambda: _ServerHandshake(self), host, port, backlog=BACKLOG
                )
                self.port = self._server.sockets[0].getsockname()[1]
            self.host = host
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise PortInUseError(host, port) from error
            raise

    async def open_also(self, host: str, port: int) -> None:
        """Accept connections at a further address too. Raises OSError if it is taken."""
        await self._further_acceptor.open(host, port)

    async def close(self, reason: str = "the server is shutting down") -> None:
        self._acceptor.close()
        self._further_acceptor.close()
        if self._server is not None:
            self._server.close()
        for stranger in tuple(self.strangers):
            stranger.refuse(RefusalCode.BUSY, reason)
        self.strangers.clear()
        for task in self._handshakes:
            task.cancel()
        for connection in tuple(self.connections):
            connection.close(reason)
        if self._handshakes:
            await asyncio.wait(self._handshakes, timeout=_CLOSE_S)

    def advice(self) -> list[str]:
        is_recent = self._shortage and runtime.monotonic() - self._shortage_at < ADVICE_S
        is_crowded = runtime.monotonic() - self._turned_away_at < ADVICE_S
        crowd = (
            f"has turned away {self.counts['turned away']:,} connections, because too many came at"
            " once or are open; clients try again, and `dynamo-ray activity` shows who calls"
        )
        return [self._shortage] * bool(is_recent) + [crowd] * is_crowded

    def refuse_without_files(self, stranger: HandshakeProtocol) -> None:
        """Refuse a new connection if it takes a file descriptor that the member needs itself."""
        accepted = stranger.transport.get_extra_info("socket")
        if accepted is not None and (text := shortage(accepted.fileno())):
            self._shortage, self._shortage_at = text, runtime.monotonic()
            self._warn(text)
            stranger.refuse(RefusalCode.BUSY, text)

    def _is_full(self) -> bool:
        is_full = len(self.connections) >= self.options.max_connections
        if is_full or len(self.strangers) >= self.options.max_strangers:
            self.counts["turned away"] += 1
            self._turned_away_at = runtime.monotonic()
            return True
        return False

    def track(self, stranger: HandshakeProtocol) -> None:
        if self._is_full():
            stranger.refuse(RefusalCode.BUSY, TOO_MANY)
        else:
            self.strangers.add(stranger)
            self.refuse_without_files(stranger)

    def _on_socket(self, accepted: socket.socket) -> None:
        if not self.lock.uses_tls:
            self._spawn(self._start_plaintext(accepted))
        elif self._is_full():
            send_and_close(accepted, pack(refusal(RefusalCode.BUSY, TOO_MANY)))
        else:
            limit_s = self.options.handshake_s
            self.strangers.add(PendingSocket(accepted, limit_s, self.on_first_byte, self._on_gone))

    def _on_gone(self, arrival: PendingSocket, cause: str) -> None:
        self.strangers.discard(arrival)
        self._count(UnreachableError(cause), arrival.address)

    def on_first_byte(self, arrival: PendingSocket, first: int) -> None:
        self._spawn(self._run_handshake(arrival, first == TLS_BYTE))

    def _spawn(self, handshake: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(handshake)
        self._handshakes.add(task)
        task.add_done_callback(self._handshakes.discard)

    async def _start_plaintext(self, accepted: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        try:
            await loop.connect_accepted_socket(lambda: _ServerHandshake(self), accepted)
        except OSError as error:
            accepted.close()
            self._count(UnreachableError(str(error)), None)

    async def _run_handshake(self, arrival: PendingSocket, is_tls: bool) -> None:
        try:
            if is_tls:
                await scheduler_for(asyncio.get_running_loop()).accepting.turn()
                if arrival.is_disconnected:
                    raise ConnectionResetError(
                        f"the client at {arrival.address} disconnected while it was waiting for its"
                        " TLS handshake; if this repeats, check whether this server is overloaded"
                    )
            await self._start_handshake(arrival, is_tls)
        except OSError as error:
            self._count(RefusedError(RefusalCode.ENCRYPTED, str(error)), arrival.address)
            if isinstance(error, ssl.SSLCertVerificationError):
                self._warn(f"the certificate of a member was rejected: {error.verify_message}")
        finally:
            self.strangers.discard(arrival)
            arrival.leave()

    async def _start_handshake(self, arrival: PendingSocket, is_tls: bool) -> None:
        stranger = _ServerHandshake(self, arrival)
        if not is_tls:
            loop = asyncio.get_running_loop()
            await loop.connect_accepted_socket(lambda: stranger, arrival.take())
            return
        context, stranger.channel = self.lock.next()
        await TlsTransport(stranger, context).start(arrival.take(), self.options.handshake_s)

    def _warn(self, message: str) -> None:
        if message != self._last_warning:
            self._last_warning = message
            _log.warning("%s", message)

    def handshake(self) -> AcceptingHandshake:
        nonce = runtime.random_bytes(NONCE_BYTES)
        return AcceptingHandshake(
            self.identity, self.valid_keys, nonce, max_frame_bytes=self.options.max_frame_bytes
        )

    def build(self, remote: Welcome | ClientInfo) -> Connection:
        assert isinstance(remote, ClientInfo)
        return Connection(
            remote, remote.role, self._handler, options=self.options, on_close=self._closed
        )

    def ended(self, stranger: HandshakeProtocol, result: Connection | WireError) -> None:
        was_tracked = stranger in self.strangers
        self.strangers.discard(stranger)
        if isinstance(result, Connection):
            self.counts["admitted"] += 1
            self.connections.add(result)
            self._config.on_open(result)
        elif was_tracked:
            self._count(result, stranger.address)

    def _closed(self, connection: Connection, reason: str) -> None:
        self.connections.discard(connection)
        if connection.fault is not None:
            self._count(connection.fault, connection.address)
        self._config.on_close(connection, reason)

    def _count(self, error: WireError, address: object) -> None:
        kinds = {FrameError: "garbage", RefusedError: "refused", EncryptedError: "redirected"}
        kind = kinds.get(type(error), "gone")
        self.counts[kind] += 1
        _log.debug("%s %s: %s", kind, address, error)


class _ServerHandshake(HandshakeProtocol):
    def __init__(self, listener: Listener, arrival: PendingSocket | None = None) -> None:
        limit_s = listener.options.handshake_s
        handshake = listener.handshake()
        super().__init__(handshake, listener.build, listener.ended, limit_s)
        self.channel = b""
        self._has_received = False
        self._accepting = handshake
        self._listener = listener
        self._pending = arrival

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self._pending is None:
            self._listener.track(self)
            return
        self._accepting.secured = self._listener.lock.secured(transport, self.channel)
        self._listener.strangers.discard(self._pending)
        self._listener.strangers.add(self)
        self._listener.refuse_without_files(self)  # only now can a TLS client read the reason

    def data_received(self, chunk: bytes) -> None:
        is_first, self._has_received = not self._has_received, True
        if is_first and chunk[0] == TLS_BYTE and not self._listener.lock.uses_tls:
            detail = "a client tried to connect with TLS, but this server has encryption turned off"
            self._end(FrameError(FrameFault.BAD_MAGIC, detail))
            self.transport.write(NO_TLS)
            self.transport.close()
        else:
            super().data_received(chunk)


async def serve(
    host: str, port: int, handler: Handler, *, config: ListenerConfig, options: Options = DEFAULTS
) -> Listener:
    """Listen for connections, and pass the requests of authenticated clients to `handler`.

    `config` holds the server's identity and the secrets that it accepts. Port 0 picks a free port.
    Raises PortInUseError if the port is taken, and CertificateError if TLS cannot be set up.
    """
    listener = Listener(handler, config, options)
    await listener.open(host, port)
    return listener
