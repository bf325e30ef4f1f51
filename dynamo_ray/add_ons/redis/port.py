"""Opens and closes a coordinator's Redis port.

One coordinator per machine listens on the port. The others keep trying to bind it, and one takes
over when the listener exits. SO_REUSEPORT is not used: it would spread a client's connections over
coordinators with different scripts and SCAN cursors, and let another cluster bind the port too.
"""

import asyncio
import errno
from collections.abc import Callable
from functools import partial
from typing import Any

from dynamo_ray.add_ons.redis import port_setting
from dynamo_ray.add_ons.redis.commands.script_cache import has_lua
from dynamo_ray.add_ons.redis.listener import RedisListener
from dynamo_ray.add_ons.redis.lua import workers
from dynamo_ray.add_ons.redis.server import RedisServer
from dynamo_ray.core.coordination.activity import ClientName
from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.settings import Settings
from dynamo_ray.process import runtime
from dynamo_ray.process.service_port import listening_host
from dynamo_ray.server import host
from dynamo_ray.server.coordinator.service import Answer, Service, ServiceHost
from dynamo_ray.wire.keys import client_token
from dynamo_ray.wire.tls.encryption import SECRET

RETRY_S = 0.2
POLL_S = 0.01
# go-redis and redis-py resend the whole of a pipeline that is cut off, so it gets this time to end.
FINISH_S = 0.5
NEEDS_CERTIFICATES = (
    "Redis clients cannot use encrypt='secret'; encrypt the cluster with certificates instead"
)


class RedisPort(Service):
    # The port merges its clients' commands, so only it can tell `activity` who sends how many.
    client_name, samples_own_clients = ClientName(program="the Redis port"), True

    def __init__(self, coordinator: ServiceHost, secrets: list[bytes]) -> None:
        self.server: RedisServer | None = None  # until the port is first switched on
        self.port: int | None = None
        self._coordinator, self._secrets = coordinator, secrets
        self._listener: RedisListener | None = None
        self._opening: asyncio.Task[None] | None = None
        self._problem, self._is_taken, self._has_lua = "", False, False

    def follow_settings(self, cluster_id: bytes, call_in_loop: Callable[..., object]) -> None:
        port_setting.follow(cluster_id, partial(call_in_loop, self.serve))

    def serve(self, port: int | None) -> None:
        """Serve Redis clients on `port`, or stop serving them if it is None."""
        if port is None or self._coordinator.leaving:
            self.stop_serving()
        elif port != self.port:
            self.stop_serving()
            if self.server is None:
                settings, tokens = self._coordinator.settings, map(client_token, self._secrets)
                wall_ms = self._coordinator.time.wall_ms
                self.server = RedisServer(self._ask, settings, tokens, host.resident, wall_ms)
                self.server.samplings = self._coordinator.activity.samplings
                self._has_lua = has_lua()
            self.port = port
            if self._has_lua:
                workers.start()  # now, while the installed code is still this process's
            self._opening = self._coordinator.spawn(self._listen(self.server, port))

    def on_settings(self, settings: Settings) -> None:
        if self.server is not None:
            self.server.on_settings(settings)

    def set_secrets(self, secrets: list[bytes]) -> None:
        self._secrets = secrets
        if self.server is not None:
            self.server.set_tokens(map(client_token, secrets))

    def old_secret_users(self) -> list[str]:
        old = self.server.logins_without([client_token(self._secrets[0])]) if self.server else []
        return [one.session.address.rpartition(":")[0] for one in old]

    @property
    def is_idle(self) -> bool:
        return self.server is None or not self.server.connections

    def on_tick(self, now: float) -> None:
        if self.server is not None:
            self.server.on_tick(now)

    def stop_serving(self) -> None:
        """Stop listening, and close all connections at once."""
        if self.server is None:
            return
        self._stop_listening()
        self.server.key_count.cancel()
        for connection in tuple(self.server.connections):
            connection.abort()

    async def drain(self, timeout_s: float) -> None:
        """Give the port to another coordinator, and close each connection once it is idle."""
        if self.server is None:
            return
        self._stop_listening()
        began = runtime.monotonic()
        for finishes_input, wait_s in (True, min(FINISH_S, timeout_s / 2)), (False, timeout_s):
            for connection in tuple(self.server.connections):
                connection.leave(finishes_input)
            while self.server.connections and runtime.monotonic() < began + wait_s:
                await asyncio.sleep(POLL_S)
        self.stop_serving()

    def close(self) -> None:
        self.stop_serving()
        if self.server is not None:
            self.server.store.close()

    def metrics(self) -> dict[str, Rows]:
        return {} if self.server is None else self.server.metrics()

    def status(self) -> dict[str, Any]:
        if self.server is None or self.port is None:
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

    async def _listen(self, server: RedisServer, port: int) -> None:
        own = self._coordinator.listener
        assert own is not None
        if own.lock.how == SECRET:
            self._problem = NEEDS_CERTIFICATES
            return
        listener = RedisListener(server, own.lock)
        while True:
            try:
                await listener.open(listening_host(own.host), port)
                break
            except OSError as error:
                self._is_taken = error.errno == errno.EADDRINUSE
                cause = "another process uses it" if self._is_taken else error.strerror
                self._problem = f"cannot listen on {own.host}:{port} ({cause}); choose another port"
            await asyncio.sleep(RETRY_S)
        self._listener, self._problem, self._is_taken = listener, "", False

    def _ask(self, message: Any, expires: float, answer: Answer) -> None:
        self._coordinator.ask(message, expires, answer, self)
