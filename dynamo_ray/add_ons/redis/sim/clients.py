"""Simulated Redis clients, which use the same linearizable keys as the simulated Python clients."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from itertools import count
from random import Random
from typing import Any

from dynamo_ray.add_ons.redis.sim.commands import (
    Command,
    ErrorReply,
    NotSentError,
    RedisCommands,
    unnoticed_writes,
)
from dynamo_ray.add_ons.redis.sim.order import OrderHistory
from dynamo_ray.core.exact.content import ID_RETENTION_MS
from dynamo_ray.sim.checkers.ordinary_keys import Verdict
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.network import REDIS_PORT
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.sim.workloads.exact import SETTLE_S, ExactHistory, ExactWorkload
from dynamo_ray.wire.keys import client_token

FIRST_NUMBER = 1_000_000  # above those of the other clients of exact keys
PATIENCE = 3  # times the cluster's time-out, which is long enough for most errors to arrive
FINAL_TRIES = 5


class RedisWorker(Worker):
    """A simulated Redis client, which reconnects to one of `hosts` if its connection fails."""

    def __init__(self, cluster: SimCluster, name: str, hosts: list[str]) -> None:
        super().__init__(cluster, name)
        self._hosts = hosts
        self._reader: asyncio.StreamReader
        self._writer: asyncio.StreamWriter | None = None

    async def connect(self) -> None:
        """Do nothing, because `send` connects."""

    async def send(self, *commands: Command) -> list[Any]:
        failure: type[OSError] = NotSentError
        try:
            async with asyncio.timeout(PATIENCE * self.timeout_s):
                if self._writer is None:
                    await self._log_in()
                failure = ConnectionResetError
                return await self._exchange(*commands)
        except (OSError, EOFError) as error:
            self.disconnect()
            raise failure(f"the Redis connection has failed: {error!r}") from error

    def disconnect(self) -> None:
        if self._writer is not None:
            self._writer.close()
        self._writer = None

    async def _log_in(self) -> None:
        host = self.rng.choice(self._hosts)
        self._reader, self._writer = await asyncio.open_connection(host, REDIS_PORT)
        assert await self._exchange(("AUTH", client_token(self.cluster.secret))) == [b"OK"]

    async def _exchange(self, *commands: Command) -> list[Any]:
        assert self._writer is not None
        self._writer.write(b"".join(map(_encode, commands)))
        return [await self._read() for _ in commands]

    async def _read(self) -> Any:
        line = await self._reader.readuntil(b"\r\n")
        kind, rest = chr(line[0]), line[1:-2]
        if kind in "+-":
            return rest if kind == "+" else ErrorReply(rest.decode())
        if kind == ":":
            return int(rest)
        if rest == b"-1":
            return None
        if kind == "$":
            return (await self._reader.readexactly(int(rest) + 2))[:-2]
        return [await self._read() for _ in range(int(rest))]


def _encode(command: Command) -> bytes:
    words = [word if isinstance(word, bytes) else str(word).encode() for word in command]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(one), one) for one in words)


def check_redis(
    history: ExactHistory, failures: Iterable[str], disorders: Iterable[str] = ()
) -> tuple[Verdict, ...]:
    return (
        Verdict("watches_notice", tuple(unnoticed_writes(history))),
        Verdict("redis_order", tuple(disorders)),
        Verdict("redis_answers", tuple(failures)),
    )


class RedisWorkload:
    def __init__(self, cluster: SimCluster, exact: ExactWorkload) -> None:
        self._cluster, self._plan, self._exact = cluster, cluster.plan, exact
        self._numbers = count(FIRST_NUMBER)
        self._failures: list[str] = []
        self._order = OrderHistory(exact.history)
        self.clients: list[RedisWorker] = []

    def begin(self) -> None:
        hosts = [host.name for host in self._cluster.coordinators]
        for i in range(self._plan.redis_clients):
            worker = RedisWorker(self._cluster, f"redis{i + 1}", hosts)
            self.clients.append(worker)
            worker.start(self._run(worker))
        if self.clients and self._plan.redis_readers:
            actions = self._order.write, *[self._order.read] * self._plan.redis_readers
            for i, action in enumerate(actions):
                worker = RedisWorker(self._cluster, f"redis pipelines {i}", hosts)
                self.clients.append(worker)
                worker.start(self._repeat(action, worker))

    def final_check(self) -> None:
        """Check that every coordinator can write and read every key once the faults have ended."""
        for host in self._cluster.coordinators if self.clients else ():
            worker = RedisWorker(self._cluster, f"redis reader of {host.name}", [host.name])
            worker.timeout_s = SETTLE_S
            worker.start(self._probe_keys(worker))
            self._cluster.run(SETTLE_S, lambda: not worker.is_busy)  # noqa: B023
            if worker.is_busy or worker.error():
                self._failures.append(f"{worker.name} did not finish: {worker.error()!r}")

    def verdicts(self) -> tuple[Verdict, ...]:
        if not self.clients:
            return ()
        history = self._exact.history
        # A wrong system clock lets owners remove at once the tombstone that records a change.
        must_notice = history.must_hold and self._plan.skew_ms < ID_RETENTION_MS
        disorders = self._order.violations() if must_notice and not history.lost else ()
        return check_redis(history if must_notice else ExactHistory(), self._failures, disorders)

    def _commands(self, worker: RedisWorker, history: ExactHistory) -> RedisCommands:
        ttl_share = self._plan.exact_ttl_share
        return RedisCommands(worker.name, worker, history, worker.rng, self._numbers, ttl_share)

    async def _run(self, worker: RedisWorker) -> None:
        commands, keys = self._commands(worker, self._exact.history), self._exact.keys
        for _ in range(self._plan.operations):
            await worker.think()
            is_hot = worker.rng.random() < 0.6
            await commands.run_any(keys[0] if is_hot else worker.rng.choice(keys))
        worker.disconnect()

    async def _repeat(
        self, action: Callable[[RedisWorker, Random], Awaitable[None]], worker: RedisWorker
    ) -> None:
        for _ in range(self._plan.operations):
            await worker.think()
            await action(worker, worker.rng)
        worker.disconnect()

    async def _probe_keys(self, worker: RedisWorker) -> None:
        for key in self._exact.keys:
            commands = self._commands(worker, self._exact.history_of(key))
            for _ in range(FINAL_TRIES):
                if (await commands.run(commands.getset, key)).is_done:
                    break
            else:
                self._failures.append(f"{worker.name} cannot write {key!r} after all faults ended")
        worker.disconnect()
