"""Tests of prefix queries while members are down, refuse or transfer data."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.core.exact.ballots import Register
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.kinds import LIST
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.ranges import ClientRange, Range
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.errors import BadRequestError, OverloadedError, UnavailableError
from dynamo_ray.server.coordinator.range_requests import MAX_CONCURRENT
from dynamo_ray.server.coordinator.server import CoordinatorServer
from dynamo_ray.server.node import server as nodes
from dynamo_ray.server.node.requests import NODE_KINDS
from dynamo_ray.wire.keys import PEER
from tests.server.joining import balanced, join
from tests.support.loopback import Loopback, run

SETTINGS = Settings(partitions=32, times=Times(suspect_s=2.0, timeout_s=5.0))
KEYS = [b"user:%03d" % number for number in range(300)]


async def filled(cluster: Loopback) -> Any:
    client = await cluster.connect()
    await client.put_many(dict.fromkeys(KEYS, b"v"), w=3)
    return client


def test_prefix_query_needs_r_replicas_unless_partial_results_are_allowed(tmp_path: Path) -> None:
    async def main() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            client = await filled(cluster)
            await cluster.kill_node("n1")
            assert [key async for key in client.keys("user:")] == KEYS
            await cluster.kill_node("n2")
            with pytest.raises(
                UnavailableError, match="32 partitions have fewer than 2 owners"
            ) as caught:
                [key async for key in client.keys("user:", timeout_s=2)]
            assert (caught.value.required, caught.value.alive) == (2, 1)
            assert [key async for key in client.keys("user:", r=1)] == KEYS
            rest = client.keys("user:", partial=True)
            assert [key async for key in rest] == KEYS and rest.degraded

    run(main())


def test_prefix_query_is_complete_while_members_hang(tmp_path: Path) -> None:
    async def main() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            client = await filled(cluster)
            cluster.hang("n1")
            assert [key async for key in client.keys("user:", timeout_s=9)] == KEYS
            cluster.hang("c1")
            assert [key async for key in client.keys("user:", timeout_s=9)] == KEYS

    run(main())


def test_coordinator_limits_concurrent_prefix_queries(tmp_path: Path) -> None:
    async def main() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=SETTINGS) as cluster:
            client = await filled(cluster)
            line = cluster.coordinators["c1"]._ranges
            read, under_way, most = line._read, 0, 0

            async def counted(*args: Any) -> None:
                nonlocal under_way, most
                under_way += 1
                most = max(most, under_way)
                await read(*args)
                under_way -= 1

            line._read = counted  # type: ignore[method-assign]

            async def listed() -> list[bytes]:
                return [key async for key in client.keys("user:", timeout_s=60)]

            assert await asyncio.gather(*(listed() for _ in range(30))) == [KEYS] * 30
            assert most == MAX_CONCURRENT
            line._semaphore = asyncio.Semaphore(0)
            with pytest.raises(OverloadedError, match="other queries"):
                [key async for key in client.keys("user:", timeout_s=2)]

    run(main())


@pytest.mark.extended
def test_prefix_query_misses_no_key_while_partitions_move(tmp_path: Path) -> None:
    async def main() -> None:
        async with Loopback(tmp_path, nodes=4, settings=SETTINGS) as cluster:
            client = await filled(cluster)
            await join(cluster, "n5")
            moving = asyncio.create_task(balanced(cluster))
            readings = 0
            while not moving.done() or not readings:
                for limit in (None, 40):
                    after, found = b"", list[bytes]()
                    while part := [
                        key async for key in client.keys("user:", after=after, limit=limit)
                    ]:
                        found += part
                        after = part[-1]
                    assert found == KEYS
                readings += 1
            await moving

    run(main())


def test_prefix_query_treats_refusing_nodes_as_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            client = await filled(cluster)
            judge = nodes.check_envelope
            bad = [cluster.nodes["n1"]]

            def refuse(connection: Any, kind: int, fields: Any) -> Refused | None:
                if kind == Range.KIND and any(connection in n.listener.connections for n in bad):
                    return Refused(Code.BAD_REQUEST, "not a request to a storage node")
                return judge(connection, kind, fields)

            monkeypatch.setattr(nodes, "check_envelope", refuse)
            assert [key async for key in client.keys("user:")] == KEYS
            bad.append(cluster.nodes["n2"])
            with pytest.raises(UnavailableError, match="some keys may be missing"):
                [key async for key in client.keys("user:", timeout_s=2)]

            submit = CoordinatorServer.submit

            def strange(self: Any, kind: int, fields: Any, answer: Any, client: Any = None) -> None:
                if kind == ClientRange.KIND:
                    answer(Refused(Code.BAD_REQUEST, f"no message is of kind {kind}"))
                else:
                    submit(self, kind, fields, answer, client)

            monkeypatch.setattr(CoordinatorServer, "submit", strange)
            with pytest.raises(BadRequestError, match="no message is of kind"):
                [key async for key in client.keys("user:")]

    assert Range.KIND in NODE_KINDS
    run(main())


def test_listing_of_linearizable_keys_is_sent_only_after_their_state_is_fsynced(
    tmp_path: Path,
) -> None:
    """Both a listing of one partition and a prefix query wait until the votes are durable."""

    class Asker:
        role = PEER
        answers: dict[int, Any] = {}

        def reply(self, call: int, kind: int, fields: Any) -> None:
            self.answers[call] = fields[0]

    async def main() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            server, asker = cluster.nodes["n1"], Asker()
            registers = server.node.exact.registers
            record = registers.put([(0, b"k", Register().to_bytes())])
            server.on_message(asker, 1, LIST, [0, b""])
            args = (0, server.ring.epoch, *to_fields(Range(b"", b"", 9, exact=True)))
            server.on_message(asker, 2, Range.KIND, list(args))
            assert asker.answers == {}
            server.perform(server.node.on_votes_synced(record.position))
            assert asker.answers == {1: [b"k"], 2: [b"k"]}

    run(main())
