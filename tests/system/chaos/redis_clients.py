"""redis-py clients without retries that record their commands, and the times they held a lock."""

import asyncio
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count, pairwise
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from dynamo_ray.add_ons.redis.sim.commands import (
    Command,
    ErrorReply,
    NotSentError,
    RedisCommands,
    unnoticed_writes,
)
from dynamo_ray.sim.workloads.exact import ExactHistory
from tests.system.chaos.recording import now_us

WORKERS, LOCKERS = 6, 3
KEYS, COMMANDS_PER_KEY = 3, 100  # then the clients move to new keys, to limit the checker's work
PAUSE_S = 0.02
LEASE_S = 1.0
CHECKER_STEPS = 300_000
LOST = redis.ConnectionError, redis.TimeoutError


class RedisPyChannel:
    """A redis-py connection. Its `send` blocks, so each client needs a thread."""

    def __init__(self, options: dict[str, Any]) -> None:
        self.connection = redis.Connection(**options)

    @property
    def now_us(self) -> int:
        return now_us()

    async def send(self, *commands: Command) -> list[Any]:
        failure: type[OSError] = NotSentError
        try:
            self.connection.connect()
            failure = ConnectionResetError
            self.connection.send_packed_command(self.connection.pack_commands(commands))
            return [self._read() for _ in commands]
        except LOST as error:
            self.connection.disconnect()
            raise failure(str(error)) from error

    def _read(self) -> Any:
        try:
            reply = self.connection.read_response()
        except redis.ResponseError as error:
            reply = error
        return [*map(_converted, reply)] if isinstance(reply, list) else _converted(reply)


def _converted(reply: Any) -> Any:
    return ErrorReply(str(reply)) if isinstance(reply, redis.ResponseError) else reply


class RedisRecorder:
    def __init__(self, port: int, token: str) -> None:
        self.history = ExactHistory()
        self.done = 0
        self.holds: list[tuple[float, float]] = []
        """The periods in which a client was entitled to the lock."""
        self._lost_locks: list[str] = []
        self._options = {
            "host": "127.0.0.1",
            "port": port,
            "password": token,
            "retry": Retry(NoBackoff(), 0),
            "socket_timeout": 3.0,
        }
        self._turns, self._numbers = count(), count(1)
        self._is_running = False

    @contextmanager
    def running(self) -> Iterator[None]:
        self._is_running = True
        with ThreadPoolExecutor(WORKERS + LOCKERS) as threads:
            clients = [threads.submit(asyncio.run, self._work(f"w{i}")) for i in range(WORKERS)]
            clients += [threads.submit(self._take_locks, i) for i in range(LOCKERS)]
            try:
                yield
            finally:
                self._is_running = False
        for client in clients:
            client.result()

    def violations(self) -> list[str]:
        found = [text for one in self.history.verdicts(CHECKER_STEPS) for text in one.evidence]
        found += [
            f"the lock was held twice: {first} and {second}"
            for first, second in pairwise(sorted(self.holds))
            if second[0] < first[1]
        ]
        return [*found, *unnoticed_writes(self.history), *self._lost_locks]

    async def _work(self, name: str) -> None:
        channel, rng = RedisPyChannel(self._options), random.Random(name)
        commands = RedisCommands(name, channel, self.history, rng, self._numbers, 0.2)
        while self._is_running:
            generation = next(self._turns) // (KEYS * COMMANDS_PER_KEY)
            one = await commands.run_any(b"k%d:%d" % (generation, rng.randrange(KEYS)))
            self.done += one.is_done
            await asyncio.sleep(rng.random() * PAUSE_S * (1 if one.is_done else 10))
        channel.connection.disconnect()

    def _take_locks(self, seed: int) -> None:
        rng = random.Random(seed)
        with redis.Redis(**self._options) as client:
            while self._is_running:
                with suppress(redis.RedisError):
                    self._hold(client.lock("lock", timeout=LEASE_S), rng.random() * 5 * PAUSE_S)
                time.sleep(rng.random() * PAUSE_S)

    def _hold(self, lock: Any, for_s: float) -> None:
        ends = time.monotonic() + LEASE_S - 0.002  # the servers read their clocks in whole ms
        if not lock.acquire(blocking=False):
            return
        began = time.monotonic()
        time.sleep(for_s)
        if began < ends:
            self.holds.append((began, min(ends, time.monotonic())))
        try:
            lock.release()
        except redis.exceptions.LockNotOwnedError:
            if time.monotonic() < ends:
                self._lost_locks.append(f"the lock that was acquired at {began} ended early")
