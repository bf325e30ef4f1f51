"""The benchmark's etcd: three members, and a client that follows their leader."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any

import uvloop

from benchmarks.harness.schedule import RECOVER_S
from benchmarks.peers.etcd.client import Client
from benchmarks.peers.etcd.members import HOST, POLL_S, Members, connect_to_leader, three_members
from benchmarks.questions.latency_across_failure.sentinel import DOWN_AFTER_MS, RETRY_FOR_S

# A hung leader closes no connection, so the client gives it up when the followers do.
CALL_S = DOWN_AFTER_MS / 1000
STATUS_S = 0.1


class Etcd:
    """etcd with blocking calls. A call that fails is repeated at the leader for RETRY_FOR_S."""

    errors: tuple[type[Exception], ...] = (TimeoutError,)
    has_siblings = False

    def __init__(self, members: Members, loop: asyncio.AbstractEventLoop) -> None:
        self._members, self._run = members, loop.run_until_complete
        self._leader, self._client = self._run(connect_to_leader(members))

    def get(self, key: bytes) -> None:
        assert self._run(self._retried(Client.get, key)), "a get has found no value"

    def put(self, key: bytes, value: bytes, context: None) -> None:
        self._run(self._retried(Client.put, key, value))

    def put_many(self, values: Mapping[bytes, bytes]) -> None:
        self._run(self._retried(Client.put_many, values, call_s=RETRY_FOR_S))

    def values_of(self, keys: Sequence[bytes]) -> list[Sequence[bytes | None]]:
        found = self._run(self._retried(Client.get_many, keys, call_s=RETRY_FOR_S))
        return [(value,) for value in found]

    def kill(self, role: str) -> None:
        """Kill the "leader" or a "follower"."""
        self._members[self._port_of(role)].kill()

    def pid_of(self, role: str) -> int:
        return self._members[self._port_of(role)].pid

    def _port_of(self, role: str) -> int:
        return self._leader if role == "leader" else min(self._members.keys() - {self._leader})

    def wait_until_healthy(self) -> None:
        """Wait until every member has caught up, and connect to the leader again."""
        for port in self._members:
            self._run(asyncio.wait_for(_read_at(port), RECOVER_S))
        self._client.close()
        self._leader, self._client = self._run(connect_to_leader(self._members))

    def count_dead(self) -> int:
        return sum(member.poll() is not None for member in self._members.values())

    def close(self) -> None:
        self._client.close()

    async def _retried(
        self, call: Callable[..., Awaitable[Any]], *arguments: Any, call_s: float = CALL_S
    ) -> Any:
        async with asyncio.timeout(RETRY_FOR_S):
            while True:
                try:
                    async with asyncio.timeout(call_s):
                        return await call(self._client, *arguments)
                except ConnectionError, TimeoutError:
                    self._client.close()
                await asyncio.sleep(POLL_S)
                self._leader, self._client = await connect_to_leader(self._members, STATUS_S)


async def _read_at(port: int) -> None:
    """Make a linearizable read at one member, which answers once it has all committed writes."""
    while True:
        with suppress(ConnectionError):
            _, client = await asyncio.get_running_loop().create_connection(Client, HOST, port)
            with closing(client):
                await client.get(b"any")
                return
        await asyncio.sleep(POLL_S)


@contextmanager
def running_etcd() -> Iterator[Etcd]:
    """Run new members for the duration of the block. Raises Missing if etcd is not installed."""
    with (
        three_members(f"--election-timeout={DOWN_AFTER_MS}") as members,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
        closing(Etcd(members, runner.get_loop())) as store,
    ):
        yield store
