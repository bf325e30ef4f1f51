"""Runs Redis servers, and has the contestants that use them.

Redis guarantees less than dynamo_ray: it has a single master and reads only one copy.
"""

import contextlib
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.harness.processes import end_with_parent, free_port
from benchmarks.harness.retries import until
from benchmarks.harness.workloads import VERBS, Missing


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


class RedisGlide(Redis):
    """The Redis contestant with Valkey GLIDE, which multiplexes concurrent calls on one connection.

    Its puts wait for no replica, because WAIT would block the other calls on that connection.
    """

    name = "Redis, GLIDE"
    verbs: Sequence[str] = ("put", "get")

    async def start(self) -> None:
        try:
            import glide
        except ImportError:
            raise Missing("pip install valkey-glide") from None
        await super().start()
        master = glide.NodeAddress("127.0.0.1", self._servers.ports[0])
        config = glide.GlideClientConfiguration([master], request_timeout=5000)
        self._glide = await glide.GlideClient.create(config)

    async def put(self, key: bytes, value: bytes) -> None:
        await self._glide.set(key, value)

    async def get(self, key: bytes) -> Any:
        return await self._glide.get(key)

    async def close(self) -> None:
        await self._glide.close()
        await super().close()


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


def _listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def wait_for_replicas(client: Any) -> None:
    until(lambda: _online(client) == 2, "Redis replicas to be online")


def _online(client: Any) -> int:
    facts = client.info("replication")
    return sum(isinstance(v, dict) and v.get("state") == "online" for v in facts.values())
