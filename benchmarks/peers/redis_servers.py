"""Benchmark contestants for the usual alternatives to dynamo_ray: dict actors on Ray, and Redis.

All of them guarantee less. A single dict actor loses its data when it dies, three dict actors have
no versions or disk, and Redis has a single master and reads only one copy.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import ray

from benchmarks.harness.workloads import VERBS, Missing

ACTOR = {"num_cpus": 0}


class RayContestant:
    """Base class for contestants that are called through Ray actor methods."""

    name = ""
    in_flight = 1
    verbs: Sequence[str] = VERBS
    door: Any
    actors: Sequence[Any] = ()

    async def answer(self, ref: Any) -> Any:
        """Return a Ray call's result, by the faster `ray.get` if only one call is in flight."""
        return ray.get(ref) if self.in_flight == 1 else await ref

    async def close(self) -> None:
        for actor in self.actors:
            ray.kill(actor)


class DictActor:
    def __init__(self) -> None:
        self._map: dict[bytes, bytes] = {}

    def put(self, key: bytes, value: bytes) -> None:
        self._map[key] = value

    def get(self, key: bytes) -> bytes | None:
        return self._map.get(key)

    def put_many(self, mapping: dict[bytes, bytes]) -> None:
        self._map.update(mapping)

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        return [self._map.get(key) for key in keys]


class DictCoordinator:
    """An async actor that sends each request to all dict actors and waits for all of them."""

    def __init__(self, replicas: list[Any]) -> None:
        self._replicas = replicas

    async def put(self, key: bytes, value: bytes) -> None:
        await _all([replica.put.remote(key, value) for replica in self._replicas])

    async def get(self, key: bytes) -> Any:
        return (await _all([replica.get.remote(key) for replica in self._replicas]))[0]

    async def put_many(self, mapping: dict[bytes, bytes]) -> None:
        await _all([replica.put_many.remote(mapping) for replica in self._replicas])

    async def get_many(self, keys: list[bytes]) -> Any:
        return (await _all([replica.get_many.remote(keys) for replica in self._replicas]))[0]


async def _all(refs: list[Any]) -> list[Any]:
    return await asyncio.gather(*refs)


class OneDictActor(RayContestant):
    """The contestant that keeps all data in a dict in a single Ray actor."""

    name = "one dict actor"

    async def start(self) -> None:
        self.door = ray.remote(DictActor).options(**ACTOR).remote()
        self.actors = [self.door]

    async def put(self, key: bytes, value: bytes) -> None:
        await self.answer(self.door.put.remote(key, value))

    async def get(self, key: bytes) -> bytes | None:
        found: bytes | None = await self.answer(self.door.get.remote(key))
        return found

    async def put_many(self, mapping: Mapping[bytes, bytes]) -> None:
        await self.answer(self.door.put_many.remote(mapping))

    async def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        found: list[bytes | None] = await self.answer(self.door.get_many.remote(keys))
        return found


class ThreeDictActors(OneDictActor):
    """The contestant that replicates to three dict actors through a coordinator actor."""

    name = "three dict actors"

    async def start(self) -> None:
        replicas = [ray.remote(DictActor).options(**ACTOR).remote() for _ in range(3)]
        self.door = ray.remote(DictCoordinator).options(**ACTOR).remote(replicas)
        self.actors = [self.door, *replicas]


class Redis:
    """The Redis contestant: a master and two replicas that fsync their logs every second.

    A put pipelines SET and WAIT 1, which gives two copies in memory, like W=2. A get reads only the
    master. Batches use MSET and MGET. For best speed, sequential calls use redis-py's blocking
    client, and concurrent calls use its asyncio client with one connection each.
    """

    name = "Redis"
    in_flight = 1
    verbs: Sequence[str] = VERBS
    parses_in_c = False
    fsync = "everysec"
    _wait = ("WAIT", 1, 1000)

    async def start(self) -> None:
        require_redis(hiredis=self.parses_in_c)
        import redis
        import redis.asyncio

        # redis-py uses hiredis whenever it is installed, unless another parser is given.
        plain, waiting = redis.connection._RESP2Parser, redis.asyncio.connection._AsyncRESP2Parser
        parsers = {} if self.parses_in_c else {"parser_class": plain}
        self._servers = RedisServers(self.fsync)
        try:
            self._servers.start()
            port = self._servers.ports[0]
            pool = redis.ConnectionPool(port=port, **parsers)
            self._blocking: Any = redis.Redis(connection_pool=pool)
            wait_for_replicas(self._blocking)
        except BaseException:
            self._servers.stop()
            raise
        parsers = {} if self.parses_in_c else {"parser_class": waiting}
        many = redis.asyncio.BlockingConnectionPool(port=port, max_connections=64, **parsers)
        self._waiting: Any = redis.asyncio.Redis(connection_pool=many)

    async def put(self, key: bytes, value: bytes) -> None:
        await self.acknowledged("SET", key, value)

    async def acknowledged(self, *command: Any) -> Any:
        """Run a Redis command, wait until one replica has acknowledged it, and return its reply."""
        client = self._blocking if self.in_flight == 1 else self._waiting
        pipe = client.pipeline(transaction=False)
        pipe.execute_command(*command)
        pipe.execute_command(*self._wait)
        answer, copies = pipe.execute() if self.in_flight == 1 else await pipe.execute()
        assert copies >= 1, "no Redis replica acknowledged the write within 1 s"
        return answer

    async def get(self, key: bytes) -> Any:
        return self._blocking.get(key) if self.in_flight == 1 else await self._waiting.get(key)

    async def put_many(self, mapping: Mapping[bytes, bytes]) -> None:
        pipe = self._blocking.pipeline(transaction=False)
        pipe.mset(mapping)
        pipe.execute_command(*self._wait)
        assert pipe.execute()[-1] >= 1, "no replica acknowledged"

    async def get_many(self, keys: Sequence[bytes]) -> Any:
        return self._blocking.mget(keys)

    async def close(self) -> None:
        await self._waiting.aclose()
        self._blocking.close()
        self._servers.stop()


class RedisHiredis(Redis):
    """The Redis contestant with hiredis, the faster C parser for replies."""

    name = "Redis, hiredis"
    parses_in_c = True


class RedisPipelined(RedisHiredis):
    """The Redis contestant that writes a batch as pipelined SETs, as per-key options require."""

    name = "Redis, pipelined SET"
    verbs: Sequence[str] = ("put_many",)

    async def put_many(self, mapping: Mapping[bytes, bytes]) -> None:
        pipe = self._blocking.pipeline(transaction=False)
        for key, value in mapping.items():
            pipe.set(key, value)
        pipe.execute_command(*self._wait)
        assert pipe.execute()[-1] >= 1, "no replica acknowledged"


class RedisServers:
    """Starts and stops a Redis master and two replicas in a temporary directory."""

    def __init__(self, fsync: str) -> None:
        self._fsync = fsync
        self.folder = Path(tempfile.mkdtemp(dir="/tmp"))
        self._running: dict[int, subprocess.Popen[bytes]] = {}
        self.ports: list[int] = []

    def start(self) -> None:
        for number in range(3):
            self.ports.append(free_port())
            options = ["--save", "", "--repl-diskless-sync-delay", "0"]
            options += ["--appendonly", "yes", "--appendfsync", self._fsync]
            if number:
                options += ["--replicaof", "127.0.0.1", str(self.ports[0])]
            self.launch(self.ports[-1], *options)

    def launch(self, port: int, *options: str) -> None:
        """Start a redis-server that `stop` will end, and wait until it listens on `port`."""
        folder = self.folder / str(port)
        folder.mkdir()
        place = ["--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder)]
        self._running[port] = subprocess.Popen(
            ["redis-server", *options, *place],
            stdout=subprocess.DEVNULL,
            preexec_fn=end_with_parent,
        )
        until(lambda: _listening(port), "redis-server to listen")

    def pids(self) -> list[int]:
        return [server.pid for server in self._running.values()]

    def kill(self, port: int) -> None:
        """Send SIGKILL to the server on `port`."""
        self._running[port].kill()

    def stop(self) -> None:
        for server in self._running.values():
            server.terminate()
        for server in self._running.values():
            with contextlib.suppress(subprocess.TimeoutExpired):
                server.wait(timeout=5)
                continue
            server.kill()
            server.wait()
        shutil.rmtree(self.folder, ignore_errors=True)


def require_redis(hiredis: bool) -> None:
    """Raise Missing unless redis-py and redis-server are installed, and hiredis if asked for."""
    try:
        import redis.utils
    except ImportError:
        raise Missing("pip install redis") from None
    if shutil.which("redis-server") is None:
        raise Missing("apt-get install redis-server")
    if hiredis and not redis.utils.HIREDIS_AVAILABLE:
        raise Missing("pip install hiredis")


def end_with_parent() -> None:
    """Make Linux send this process SIGTERM when its parent dies, so that no server is orphaned."""
    pr_set_pdeathsig = 1
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(pr_set_pdeathsig, signal.SIGTERM)


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


def _listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def wait_for_replicas(client: Any) -> None:
    until(lambda: _online(client) == 2, "Redis replicas to be online")


def _online(client: Any) -> int:
    facts = client.info("replication")
    return sum(isinstance(v, dict) and v.get("state") == "online" for v in facts.values())


def until(condition: Any, what: str, seconds: float = 10) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {seconds} s waiting for {what}")
        time.sleep(0.02)
