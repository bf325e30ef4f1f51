"""The state of one client: its login, its options and its transaction."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from itertools import product
from typing import TYPE_CHECKING, Any, NamedTuple

from dynamo_ray.add_ons.redis.commands.arguments import WORD_OVERHEAD
from dynamo_ray.add_ons.redis.commands.plans import Plan
from dynamo_ray.add_ons.redis.logic.budget import Budget
from dynamo_ray.add_ons.redis.logic.cell import CommandError
from dynamo_ray.add_ons.redis.logic.jobs import Step, Words
from dynamo_ray.add_ons.redis.replies import Reply, Status
from dynamo_ray.core.coordination.activity import ClientName
from dynamo_ray.core.settings import STRICT
from dynamo_ray.process import runtime

if TYPE_CHECKING:  # the processes that run scripts load the commands, but not the server
    from dynamo_ray.add_ons.redis.server import RedisServer

QUEUED = Status(b"QUEUED")
STEP_OVERHEAD = 256  # the memory of a command's plan
MAX_SLOW_COMMANDS = 10_000  # in a transaction


class Watch(NamedTuple):
    key: bytes | None
    """None if the client has tried to watch several keys."""
    revision: int | None = None
    """None if WATCH has failed. The client may not have noticed, so EXEC must fail too."""
    began_s: float = 0.0


class Transaction:
    """The commands that a connection has queued since MULTI."""

    def __init__(self, max_bytes: int, database: int) -> None:
        self.database = database
        """The database of the next command to be queued, which a queued SELECT changes."""
        self.queued: list[Callable[[], Plan]] = []
        self.size = self._slow = 0
        self.has_failed = False
        self._max_bytes = max_bytes

    def add(self, plan: Callable[[], Plan], words: Words, is_slow: bool = False) -> Reply:
        if self.has_failed:
            return QUEUED
        self.size += sum(map(len, words)) + WORD_OVERHEAD * len(words) + STEP_OVERHEAD
        if self.size > self._max_bytes:
            raise CommandError(
                f"ERR a transaction holds up to {self._max_bytes >> 20} MiB; split it, or use a"
                " pipeline without MULTI"
            )
        self._slow += is_slow
        if self._slow > MAX_SLOW_COMMANDS:
            raise CommandError(
                f"ERR a transaction holds up to {MAX_SLOW_COMMANDS:,} slow commands such as this"
                " one; split it, or use a pipeline without MULTI"
            )
        self.queued.append(plan)
        return QUEUED

    def fail(self) -> None:
        self.queued, self.size, self.has_failed = [], 0, True


class Session:
    def __init__(self, server: RedisServer, number: int, address: str, local_address: str) -> None:
        self.server = server
        self.limits = server.settings.limits
        self.number = number
        self.address, self.local_address = address, local_address
        self.began = self.heard_at = runtime.monotonic()
        self.last_command = "NULL"
        self.lib_info: dict[bytes, bytes] = {}  # set by CLIENT SETINFO
        self.has_quit = False
        self.is_past_handshake = False
        """True once the client has asked for INFO or used a key."""
        self.budget = Budget(server.store.budgets)
        """The budget of the commands that are running."""
        self.reset()

    def reset(self) -> None:
        self.is_authenticated = self.may_write = False
        self.password = b""
        self.database = 0
        self.has_database = True
        """False after a SELECT of a database that does not exist."""
        self.protocol = 2
        self.name = b""
        self.transaction: Transaction | None = None
        self.watch: Watch | None = None
        self.muted_replies: float = 0
        """The number of next replies that are not sent; infinite after CLIENT REPLY OFF."""

    @property
    def is_strict(self) -> bool:
        """True if commands on several keys must behave as in Redis, or be refused."""
        return self.server.settings.redis_consistency == STRICT

    @property
    def local_port(self) -> int:
        return int(self.local_address.rpartition(":")[2])

    def wall_s(self) -> float:
        """Return the Unix time in seconds, for the Redis command TIME."""
        return self.server.store.wall_s()

    def mute(self, mode: bytes) -> None:
        """Apply CLIENT REPLY ON, OFF or SKIP. SKIP mutes its own reply and the next one."""
        if mode != b"SKIP" or self.muted_replies < math.inf:
            self.muted_replies = {b"ON": 0, b"SKIP": 2, b"OFF": math.inf}[mode]

    def sample(self, keys: Iterable[bytes], writes: bool) -> None:
        """Count the stored keys of a command for those who sample the activity."""
        name = self._client_name()
        for sampling, key in product(self.server.samplings, keys):
            sampling.add(name, key, True, writes, 1)

    async def result(self, step: Step) -> Any:
        """Run one step as `Store.results` does, and count it in the activity."""
        if self.server.samplings:
            self.sample((step.key,), step.writes)
        return (await self.server.store.results([step]))[0]

    async def pages(
        self, database: int | None, prefix: bytes = b"", *more: Any, **options: Any
    ) -> AsyncIterator[tuple[Sequence[bytes], bytes | None]]:
        """List keys as `Store.pages` does, and count each page in the activity."""
        async for page in self.server.store.pages(database, prefix, *more, **options):
            for sampling in self.server.samplings:
                sampling.add_listing(self._client_name())
            yield page

    def _client_name(self) -> ClientName:
        host, _, port = self.address.rpartition(":")
        program = f"Redis client {self.name.decode()[:100] or f'from port {port}'}"
        return ClientName(host, program=program)

    def description(self) -> str:
        """Return the line about this client in CLIENT LIST."""
        transaction, now = self.transaction, runtime.monotonic()
        queued, size = (len(transaction.queued), transaction.size) if transaction else (-1, 0)
        return (
            f"id={self.number} addr={_shown(self.address)} laddr={_shown(self.local_address)}"
            f" name={self.name.decode()} age={int(now - self.began)}"
            f" idle={int(now - self.heard_at)} flags={'x' if transaction else 'N'}"
            f" db={self.database} sub=0 psub=0 ssub=0 multi={queued} multi-mem={size}"
            f" cmd={self.last_command} user=default redir=-1 resp={self.protocol}"
            f" lib-name={self.lib_info.get(b'LIB-NAME', b'').decode()}"
            f" lib-ver={self.lib_info.get(b'LIB-VER', b'').decode()}\n"
        )


def _shown(address: str) -> str:
    host, _, port = address.rpartition(":")
    return f"[{host}]:{port}" if ":" in host else address
