"""A cluster with a Redis port, and a minimal Redis client that also works in virtual time."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from dynamo_ray.add_ons.redis.parser import split_words
from dynamo_ray.core.settings import PER_KEY, Settings
from tests.support.loopback import HOST, Loopback, until

CACHE = Settings(redis_consistency=PER_KEY)


class Error(str):
    """An error reply."""

    @property
    def code(self) -> str:
        return self.partition(" ")[0]


def request(*words: Any) -> bytes:
    encoded = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(encoded) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in encoded)


class RedisClient:
    """A RESP connection. Simple strings are returned as str, and errors as Error."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def __call__(self, line: str, *more: Any) -> Any:
        """Send the words of `line`, followed by `more`, and return the reply."""
        self.writer.write(request(*split_words(line.encode()), *more))
        return await self.read()

    async def pipeline(self, *lines: str) -> list[Any]:
        self.writer.write(b"".join(request(*split_words(line.encode())) for line in lines))
        return [await self.read() for _ in lines]

    async def read(self) -> Any:
        """Return the next reply. Raises IncompleteReadError if the server closes the connection."""
        line = await self.reader.readuntil(b"\r\n")
        kind, rest = chr(line[0]), line[1:-2]
        if kind in "+-":
            return (Error if kind == "-" else str)(rest.decode(errors="replace"))
        if kind == "_" or (kind != ":" and rest == b"-1"):
            return None
        if kind in "$=":
            return (await self.reader.readexactly(int(rest) + 2))[:-2]
        if kind == "%":
            return {await self.read(): await self.read() for _ in range(int(rest))}
        return [await self.read() for _ in range(int(rest))] if kind == "*" else int(rest)


def free_port(*others: int) -> int:
    """Return a free port that is none of `others`, which a simulated network may be using."""
    while True:
        with socket.create_server((HOST, 0)) as probe:
            if (port := probe.getsockname()[1]) not in others:
                return port


class RedisCluster(Loopback):
    """A cluster in which each coordinator has a Redis port of its own, as on separate machines."""

    def __init__(self, folder: Path, nodes: int = 3, **options: Any) -> None:
        super().__init__(folder, nodes, **options)
        self.ports: dict[str, int] = {}
        self.opened: list[RedisClient] = []

    async def start_coordinator(self, name: str) -> Any:
        server = await super().start_coordinator(name)
        if name not in self.ports:
            self.ports[name] = free_port(*self.ports.values())
        server.add_ons.redis.serve(self.ports[name])
        await until(lambda: server.status()["redis"]["listening"])
        return server

    def server(self, coordinator: str = "c1") -> Any:
        return self.coordinators[coordinator].add_ons.redis.server

    def set_consistency(self, value: str) -> None:
        """Change `redis_consistency` at the running coordinators."""
        settings = replace(self.config.settings, redis_consistency=value)
        self.config = self.config.with_settings(settings)
        for server in self.coordinators.values():
            server.set_config(self.deployed)

    async def redis(self, coordinator: str = "c1", logs_in: bool = True) -> RedisClient:
        client = RedisClient(*await asyncio.open_connection(HOST, self.ports[coordinator]))
        self.opened.append(client)
        if logs_in:
            assert await client("AUTH", self.token) == "OK"
        return client


@asynccontextmanager
async def serving(folder: Path, **options: Any) -> AsyncIterator[RedisCluster]:
    """Run a cluster whose exact keys are ready for use."""
    async with RedisCluster(folder, **options) as cluster:
        try:
            await until(lambda: all(map(_can_vote, cluster.nodes.values())))
            yield cluster
        finally:
            for client in cluster.opened:
                client.writer.close()


def _can_vote(server: Any) -> bool:
    return server.node.exact is not None and not server.node.exact.acceptor.without_votes
