"""The benchmark's etcd: three members, and a client that follows their leader."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Any

import uvloop

from benchmarks.etcd.client import Client
from benchmarks.etcd.members import POLL_S, Members, connect_to_leader, three_members
from benchmarks.failover.sentinel import DOWN_AFTER_MS, RETRY_FOR_S


class Etcd:
    """etcd with blocking calls. A call that fails is repeated at the leader for RETRY_FOR_S."""

    errors: tuple[type[Exception], ...] = (TimeoutError,)

    def __init__(self, members: Members, loop: asyncio.AbstractEventLoop) -> None:
        self._members, self._run = members, loop.run_until_complete
        self._leader, self._client = self._run(connect_to_leader(members))

    def get(self, key: bytes) -> None:
        assert self._run(self._retried(Client.get, key)), "a get has found no value"

    def put(self, key: bytes, value: bytes, context: None) -> None:
        self._run(self._retried(Client.put, key, value))

    def put_many(self, values: Mapping[bytes, bytes]) -> None:
        self._run(self._retried(Client.put_many, values))

    def values_of(self, keys: Sequence[bytes]) -> list[Sequence[bytes | None]]:
        return [(value,) for value in self._run(self._retried(Client.get_many, keys))]

    def kill(self, role: str) -> None:
        """Kill the "leader" or a "follower"."""
        follower = min(self._members.keys() - {self._leader})
        self._members[self._leader if role == "leader" else follower].kill()

    def count_dead(self) -> int:
        return sum(member.poll() is not None for member in self._members.values())

    def close(self) -> None:
        self._client.close()

    async def _retried(self, call: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        async with asyncio.timeout(RETRY_FOR_S):
            while True:
                try:
                    return await call(self._client, *arguments)
                except ConnectionError:
                    self._client.close()
                await asyncio.sleep(POLL_S)
                self._leader, self._client = await connect_to_leader(self._members)


@contextmanager
def running_etcd() -> Iterator[Etcd]:
    """Run new members for the duration of the block. Raises Missing if etcd is not installed."""
    with (
        three_members(f"--election-timeout={DOWN_AFTER_MS}") as members,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
        closing(Etcd(members, runner.get_loop())) as store,
    ):
        yield store
