"""Opens and closes a coordinator's Redis port.

Only one process per machine can hold the port. The machine's other coordinators keep trying, so one
of them takes over when the holder ends. They do not share it with SO_REUSEPORT, because a client's
connections should see the same scripts and cursors, and another cluster could then join unnoticed.
"""

from __future__ import annotations

import asyncio
import errno
from typing import TYPE_CHECKING, Any

from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.process import runtime
from dynamo_ray.redis.commands.scripts import has_lua
from dynamo_ray.redis.listener import RedisListener
from dynamo_ray.redis.lua import workers
from dynamo_ray.redis.server import RedisServer
from dynamo_ray.server import host
from dynamo_ray.wire.encryption import SECRET
from dynamo_ray.wire.keys import client_token

if TYPE_CHECKING:
    from dynamo_ray.server.coordinator.server import CoordinatorServer

RETRY_S = 0.2
POLL_S = 0.01
# go-redis and redis-py resend the whole of a pipeline that is cut off, so it gets this time to end.
FINISH_S = 0.5
NEEDS_CERTIFICATES = (
    "Redis clients cannot use encrypt='secret'; encrypt the cluster with certificates instead"
)
NEEDS_UPGRADE = Refused(
    Code.TOO_OLD, "some storage nodes run an earlier release; finish `dynamo-ray upgrade` first"
)


class RedisPort:
    def __init__(self, coordinator: CoordinatorServer, secrets: list[bytes]) -> None:
        passwords = map(client_token, secrets)
        self.server = RedisServer(self._ask, coordinator.settings, passwords, host.resident)
        self.port: int | None = None
        self._coordinator = coordinator
        self._listener: RedisListener | None = None
        self._opening: asyncio.Task[None] | None = None
        self._problem, self._is_taken = "", False
        self._has_lua = has_lua()

    def open(self, port: int) -> None:
        if port != self.port:
            self.close()
            self.port = port
            if self._has_lua:
                workers.start()  # now, while the installed code is still this process's
            self._opening = self._coordinator.spawn(self._listen(port))

    def close(self) -> None:
        """Stop listening, and close all connections at once."""
        self._stop_listening()
        self.server.key_count.cancel()
        for connection in tuple(self.server.connections):
            connection.abort()

    async def drain(self, timeout_s: float) -> None:
        """Give the port to another coordinator, and close each connection once it is idle."""
        self._stop_listening()
        began = runtime.monotonic()
        for finishes_input, wait_s in (True, min(FINISH_S, timeout_s / 2)), (False, timeout_s):
            for connection in tuple(self.server.connections):
                connection.leave(finishes_input)
            while self.server.connections and runtime.monotonic() < began + wait_s:
                await asyncio.sleep(POLL_S)
        self.close()

    def status(self) -> dict[str, Any]:
        if self.port is None:
            return {}
        listener = self._coordinator.listener
        redis = {
            "port": self.port,
            "listening": self._listener is not None,
            "problem": self._problem,
            "is_taken": self._is_taken,
            "tls": listener is not None and listener.lock.uses_tls,
            "scripts": self._has_lua,
            "connections": len(self.server.connections),
            "commands": self.server.commands.total(),
        }
        return {"redis": redis}

    def _stop_listening(self) -> None:
        if self._opening is not None:
            self._opening.cancel()
        if self._listener is not None:
            self._listener.close()
        self.port = self._listener = self._opening = None
        self._problem, self._is_taken = "", False

    async def _listen(self, port: int) -> None:
        own = self._coordinator.listener
        assert own is not None
        if own.lock.how == SECRET:
            self._problem = NEEDS_CERTIFICATES
            return
        listener = RedisListener(self.server, own.lock)
        while True:
            try:
                await listener.open(own.host, port)
                break
            except OSError as error:
                self._is_taken = error.errno == errno.EADDRINUSE
                cause = "another process uses it" if self._is_taken else error.strerror
                self._problem = f"cannot listen on {own.host}:{port} ({cause}); choose another port"
            await asyncio.sleep(RETRY_S)
        self._listener, self._problem, self._is_taken = listener, "", False

    def _ask(self, message: Any, expires: float, answer: Any) -> None:
        if self._coordinator.nodes_support_redis:
            self._coordinator.ask(message, expires, answer, self)
        else:
            answer(NEEDS_UPGRADE)
