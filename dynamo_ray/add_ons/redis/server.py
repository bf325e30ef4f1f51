"""A coordinator's Redis server, which holds the state and limits that all connections share."""

import hmac
import logging
import math
import resource
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from dynamo_ray.add_ons.redis.commands.cursors import Cursors
from dynamo_ray.add_ons.redis.commands.key_count import KeyCount
from dynamo_ray.add_ons.redis.commands.script_cache import ScriptCache
from dynamo_ray.add_ons.redis.logic.cell import CommandError
from dynamo_ray.add_ons.redis.plain_gets import PlainGets
from dynamo_ray.add_ons.redis.store import Ask, Store
from dynamo_ray.core.coordination.activity import Sampling
from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.ordered import OrderedSet
from dynamo_ray.core.settings import MIB, Limits, Settings
from dynamo_ray.process import runtime
from dynamo_ray.wire.keys import read_only_token

MAX_CONNECTIONS = 10_000
RESERVED_FILES = 512  # for the coordinator's connections to nodes and to other clients
MAX_COMMAND_BYTES = 32 * MIB
MAX_BUFFERED_BYTES = 512 * MIB  # the input, replies and transactions of all connections
CHECKS_PER_TICK = 100
ERROR_CODES = (
    "CROSSSLOT ERR EXECABORT NOAUTH NOPERM NOSCRIPT OOM OVERLOADED UNAVAILABLE UNKNOWN WRONGPASS"
).split()
TOO_MANY = "ERR max number of clients reached"  # redis-py compares the whole text
REVOKED = "NOAUTH the cluster's secret has changed; use the new token as the password"
WARNING_PERIOD_S = 60.0
OUT_OF_BUFFERS = "ERR the server's buffers are full; send less at once, and read replies promptly"

_log = logging.getLogger("dynamo_ray.redis")


class Login(Protocol):
    number: int
    is_authenticated: bool
    password: bytes
    address: str
    limits: Limits

    def description(self) -> str: ...


class OpenConnection(Protocol):
    """The interface through which the Redis server checks and closes a client's connection."""

    @property
    def session(self) -> Login: ...
    def check(self, now: float) -> None: ...
    def leave(self, finishes_input: bool) -> None: ...
    def abort(self, reason: str = "", error: str = "") -> None: ...


class RedisServer:
    def __init__(
        self,
        ask: Ask,
        settings: Settings,
        tokens: Iterable[str],
        used_memory: Callable[[], int],
        wall_ms: Callable[[], int],
    ) -> None:
        self.settings = settings
        self.used_memory = used_memory
        self.store = Store(ask, settings, wall_ms)
        self.key_count = KeyCount(self.store)
        self.plain_gets = PlainGets(ask, settings.times.timeout_s)
        self.cursors = Cursors()
        self.scripts = ScriptCache()
        self.connections = OrderedSet[OpenConnection]()
        self.max_connections = _connection_limit()
        self.max_command_bytes = max(MAX_COMMAND_BYTES, 2 * settings.limits.value_bytes)
        self.began = runtime.monotonic()
        self.accepted = 0
        self.samplings: Sequence[Sampling] = ()  # of the activity, while somebody asks
        self.commands: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.disconnects: Counter[str] = Counter()
        self._passwords = _passwords_of(tokens)
        self._buffered: dict[OpenConnection, int] = {}
        self._buffered_bytes = 0
        self._unchecked: list[OpenConnection] = []
        self._warned_at = -math.inf

    def on_settings(self, settings: Settings) -> None:
        self.settings = settings
        self.max_command_bytes = max(self.max_command_bytes, 2 * settings.limits.value_bytes)
        self.store.on_limits(settings.limits)
        for connection in self.connections:
            connection.session.limits = settings.limits

    def is_password(self, given: bytes) -> bool:
        return any(hmac.compare_digest(given, password) for password in self._passwords)

    def set_tokens(self, tokens: Iterable[str]) -> None:
        """Accept these client tokens and their read-only tokens, and end all other logins."""
        tokens = list(tokens)
        self._passwords = _passwords_of(tokens)
        for connection in self.logins_without(tokens):
            connection.abort("no_password", REVOKED)

    def logins_without(self, tokens: Iterable[str]) -> list[OpenConnection]:
        valid = {b"", *_passwords_of(tokens)}
        return [one for one in self.connections if one.session.password not in valid]

    def on_connected(self, connection: OpenConnection) -> None:
        self.accepted += 1
        self.connections.add(connection)
        if len(self.connections) > self.max_connections:
            # Close the oldest one without a password, which may be the new one. So connections
            # that never authenticate cannot lock clients out.
            stranger = next(one for one in self.connections if not one.session.is_authenticated)
            stranger.abort("too_many", TOO_MANY)
            if (now := runtime.monotonic()) > self._warned_at + WARNING_PERIOD_S:
                self._warned_at = now
                _log.warning(
                    "the Redis port has reached its limit of %d connections; close idle ones, or"
                    " use a connection pool",
                    self.max_connections,
                )

    def on_disconnected(self, connection: OpenConnection) -> None:
        self.connections.discard(connection)
        self._buffered_bytes -= self._buffered.pop(connection, 0)

    def on_memory(self, connection: OpenConnection, size: int) -> None:
        """Record a connection's buffered bytes. Close connections while the total is too high."""
        self._buffered_bytes += size - self._buffered.pop(connection, 0)
        if size:
            self._buffered[connection] = size
        while self._buffered_bytes > MAX_BUFFERED_BYTES:
            max(self._buffered, key=self._eviction_rank).abort("memory", OUT_OF_BUFFERS)

    def _eviction_rank(self, connection: OpenConnection) -> tuple[bool, int]:
        """Return the priority for closing: unauthenticated first, then by buffered bytes."""
        return not connection.session.is_authenticated, self._buffered[connection]

    def on_tick(self, now: float) -> None:
        self._unchecked = self._unchecked or list(self.connections)
        for _ in range(min(CHECKS_PER_TICK, len(self._unchecked))):
            connection = self._unchecked.pop()
            if connection in self.connections:
                connection.check(now)

    def count_error(self, error: CommandError) -> None:
        code = str(error).partition(" ")[0]
        self.errors[code if code in ERROR_CODES else "ERR"] += 1  # scripts can invent codes

    def metrics(self) -> dict[str, Rows]:
        # Errors are exported as 0 from the start: Prometheus misses a new series' first increment.
        return {
            "dynamo_redis_connections": [[len(self.connections)]],
            "dynamo_redis_commands_total": [[*item] for item in self.commands.items()],
            "dynamo_redis_errors_total": [[code, self.errors[code]] for code in ERROR_CODES],
            "dynamo_redis_disconnects_total": [[*item] for item in self.disconnects.items()],
        }


def _passwords_of(tokens: Iterable[str]) -> list[bytes]:
    return [one.encode() for token in tokens for one in (token, read_only_token(token))]


def _connection_limit() -> int:
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files == resource.RLIM_INFINITY:
        return MAX_CONNECTIONS
    return min(MAX_CONNECTIONS, max(files - RESERVED_FILES, files // 2))
