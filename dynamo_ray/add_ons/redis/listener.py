"""Listens on the Redis port, with TLS if the cluster has certificates."""

import asyncio
import socket
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from dynamo_ray.add_ons.redis.connection import RedisConnection
from dynamo_ray.add_ons.redis.server import RedisServer
from dynamo_ray.core.ordered import OrderedSet
from dynamo_ray.wire.flush_scheduler import scheduler_for
from dynamo_ray.wire.socket_acceptor import BACKLOG, PendingSocket, SocketAcceptor, send_and_close
from dynamo_ray.wire.tls.encryption import TLS_BYTE, ServerTls
from dynamo_ray.wire.tls.transport import TlsTransport

HANDSHAKE_S = 10.0
MAX_HANDSHAKES = 128  # beyond the limit on connections; as many sockets may still be silent
KEEPALIVE_S = 300  # as in Redis; it detects clients whose machine has disappeared
NEEDS_TLS = b"-ERR this port requires TLS; connect with rediss:// or `redis-cli --tls`\r\n"


class RedisListener:
    def __init__(self, server: RedisServer, tls: ServerTls) -> None:
        self._server = server
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        self._acceptor = SocketAcceptor(self._on_socket)
        self._builtin: asyncio.Server | None = None
        self._silent = OrderedSet[PendingSocket]()  # TLS clients that have sent nothing yet
        self._tasks = OrderedSet[asyncio.Task[None]]()

    async def open(self, host: str, port: int) -> None:
        """Begin to listen. Raises OSError if the port is taken."""
        if self._tls.uses_tls or isinstance(self._loop, asyncio.SelectorEventLoop):
            await self._acceptor.open(host, port)
        else:
            connect = partial(RedisConnection, self._server)
            self._builtin = await self._loop.create_server(connect, host, port, backlog=BACKLOG)
            for listening in self._builtin.sockets:
                _keep_alive(listening)  # accepted sockets inherit it

    def close(self) -> None:
        """Stop listening. Established connections stay open."""
        self._acceptor.close()
        if self._builtin is not None:
            self._builtin.close()
        for pending in tuple(self._silent):
            self._drop(pending)
        for task in self._tasks:
            task.cancel()

    def _on_socket(self, accepted: socket.socket) -> None:
        _keep_alive(accepted)
        if not self._tls.uses_tls:
            self._spawn(self._start(accepted), accepted)
            return
        if len(self._silent) >= MAX_HANDSHAKES:
            self._server.disconnects["too_many"] += 1
            self._drop(next(iter(self._silent)))
        self._silent.add(PendingSocket(accepted, HANDSHAKE_S, self._on_first_byte, self._drop))

    def _drop(self, pending: PendingSocket, reason: str = "") -> None:
        self._silent.discard(pending)
        pending.leave()

    def _on_first_byte(self, pending: PendingSocket, first: int) -> None:
        self._silent.discard(pending)
        accepted = pending.take()
        if first != TLS_BYTE:
            self._server.disconnects["tls"] += 1
            send_and_close(accepted, NEEDS_TLS)
            return
        room = self._server.max_connections - len(self._server.connections)
        if len(self._tasks) >= room + MAX_HANDSHAKES:
            # End the oldest handshake, so that those that never finish cannot lock clients out.
            oldest = next(iter(self._tasks))
            self._tasks.discard(oldest)
            oldest.cancel()
        self._spawn(self._start_tls(accepted), accepted)

    def _spawn(self, start: Coroutine[Any, Any, None], accepted: socket.socket) -> None:
        def on_done(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            if task.cancelled() or task.exception() is not None:
                self._server.disconnects["tls"] += self._tls.uses_tls
                self._loop.call_soon(accepted.close)  # after its transport, if any, has let go

        task = self._loop.create_task(start)
        self._tasks.add(task)
        task.add_done_callback(on_done)

    async def _start(self, accepted: socket.socket) -> None:
        await self._loop.connect_accepted_socket(partial(RedisConnection, self._server), accepted)

    async def _start_tls(self, accepted: socket.socket) -> None:
        await scheduler_for(self._loop).accepting.turn()
        context, _ = self._tls.next()
        await TlsTransport(RedisConnection(self._server), context).start(accepted, HANDSHAKE_S)


def _keep_alive(one: socket.socket) -> None:
    with suppress(OSError, AttributeError):  # macOS has no TCP_KEEPIDLE
        one.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        one.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
