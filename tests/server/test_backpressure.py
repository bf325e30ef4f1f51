"""Tests of backpressure from busy storage nodes and full connections to them.

A busy node is not treated as down. A request waits if it has time, and otherwise fails with
OverloadedError.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.core.messages.effects import Reply
from dynamo_ray.core.messages.messages import Code, Mint, Refused
from dynamo_ray.core.settings import MIB, settings_from
from dynamo_ray.errors import BatchError, OperationTimeoutError, OverloadedError
from dynamo_ray.native import ENVIRONMENT
from tests.support.loopback import Loopback, run


async def refused(call: Callable[[], Awaitable[Any]]) -> OverloadedError:
    """Return the OverloadedError that the call raises, retrying if it times out instead."""
    while True:
        with suppress(OperationTimeoutError):
            with pytest.raises(OverloadedError) as caught:
                await call()
            return caught.value


def connections_of(cluster: Loopback) -> Iterator[Any]:
    """Yield every connection from a coordinator to a node."""
    for coordinator in cluster.coordinators.values():
        yield from (peer.connection for peer in coordinator.peers.values())


def fill(cluster: Loopback, is_full: bool = True) -> None:
    """Make all connections to nodes refuse further calls, or accept them if `is_full` is false."""
    for connection in connections_of(cluster):
        connection._max_in_flight = 0 if is_full else 1024


@pytest.mark.parametrize("strict", [False, True])
def test_requests_wait_while_connections_to_nodes_are_full(tmp_path: Path, strict: bool) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect(strict=strict)
            await client.put("old", b"v")
            fill(cluster)
            asyncio.get_running_loop().call_later(0.4, fill, cluster, False)
            items = {f"key:{i}": b"v" for i in range(50)}
            *_, found = await asyncio.gather(
                client.put("new", b"v"), client.put_many(items), client.get("old")
            )
            assert found.value == b"v"
            written = await client.get_many(["new", *items])
            assert {one.value for one in written.values()} == {b"v"}

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("waits", ["in the client", "to be sent again"])
def test_put_cancelled_while_it_waits_is_not_written(tmp_path: Path, waits: str) -> None:
    """A cancelled put is never sent later, when it could overwrite a newer write or delete."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect()
            others: list[asyncio.Future[Any]] = []
            if waits == "in the client":
                large = bytes(900_000)
                others = [asyncio.ensure_future(client.put(f"{i}", large)) for i in range(60)]
                await asyncio.sleep(0)
            else:
                fill(cluster)
            names = "first", "given up", "last"
            puts = [asyncio.ensure_future(client.put(name, b"v")) for name in names]
            many = asyncio.ensure_future(client.put_many({"many": b"v", "more": b"v"}))
            await asyncio.sleep(0.1 if waits == "to be sent again" else 0)
            for given_up in (puts[1], many):
                assert given_up.cancel()
            if not others:
                await asyncio.sleep(0.3)  # let requests already in flight be refused
            fill(cluster, False)
            await asyncio.gather(puts[0], puts[2], *others)
            await client.put("afterwards", b"v")
            found = await client.get_many([*names, "many", "more"], r=3)
            assert [one.found for one in found.values()] == [True, False, True, False, False]

    run(scenario())


def test_explicit_timeout_includes_client_side_queueing_but_the_default_does_not(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        settings = settings_from({"times": {"timeout_s": 0.5}})
        async with Loopback(tmp_path, nodes=3, settings=settings) as cluster:
            client = await cluster.connect()
            fill(cluster)
            explicit, default = (
                asyncio.ensure_future(client.put(f"{options}", b"v", **options))
                for options in ({"timeout_s": 0.5}, {})
            )
            await asyncio.wait([explicit, default], return_when=asyncio.FIRST_COMPLETED)
            assert explicit.done() and not default.done()
            assert isinstance(explicit.exception(), OverloadedError | OperationTimeoutError)
            fill(cluster, False)
            await default

    run(scenario())


@pytest.mark.extended
def test_busy_client_does_not_block_another_client_of_the_program(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            busy, light = [(await cluster.connect())._share() for _ in range(2)]
            assert busy._shared is light._shared
            puts = [asyncio.ensure_future(busy.put(f"{i}", bytes(10_000))) for i in range(4000)]
            await asyncio.sleep(0)
            await light.put("light", b"v")
            assert sum(put.done() for put in puts) < 2000
            await asyncio.gather(*puts)

    run(scenario())


def test_request_with_a_short_timeout_gets_an_overload_error_while_queues_are_full(
    tmp_path: Path,
) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect()
            brief = client.with_options(timeout_s=0.5)
            fill(cluster)
            for call in (lambda: brief.put("k", b"v"), lambda: brief.get("k")):
                error = await refused(call)
                assert "storage nodes" in str(error) and error.retry_after_s
            with pytest.raises(BatchError) as caught:
                await brief.put_many({"a": b"v", "b": b"v"})
            kinds = {type(one) for one in caught.value.failures.values()}
            assert kinds <= {OverloadedError, OperationTimeoutError}
            fill(cluster, False)
            assert not (await client.get_many(["k", "a", "b"], r=3))["k"].siblings

    run(scenario())


def test_put_is_not_started_while_send_queues_lack_room_for_its_replication(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """New values must not fill the send queues, or minted puts could not reach their quorum."""
    monkeypatch.setenv(ENVIRONMENT, "0")  # the fast path skips requests that must queue
    settings = settings_from({"limits": {"queued_bytes": 3 * MIB}})

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=settings) as cluster:
            client = await cluster.connect()
            await client.put("k", b"old")
            lines = [coordinator.ordinary for coordinator in cluster.coordinators.values()]
            for line in lines:
                assert line._max_unsent == MIB, "expected a third of the queue limit, as N is 3"
                line._max_unsent = -1
            await refused(lambda: client.put("k", b"new", timeout_s=0.5))
            assert (await client.get("k", r=3)).value == b"old", "a get should not wait"
            for line in lines:
                line._max_unsent = MIB
            await client.put("k", b"new", w=3)

    run(scenario())


def test_put_is_retried_with_same_id_until_an_owner_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A put succeeds if any owner has capacity. If none has, it is retried with its put id."""
    monkeypatch.setenv(ENVIRONMENT, "0")  # the patched refusal is on the slow path only

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect()
            busy = Refused(Code.OVERLOADED, "a snapshot frees room on the disk")
            rooms = [server.node.admission for server in cluster.nodes.values()]
            minting: list[Mint] = []

            def refuse(to: Any, message: Mint, wall_ms: int) -> list[Reply]:
                minting.append(message)
                return [Reply(to, busy)]

            for admission in rooms[1:]:
                vars(admission)["on_mint"] = refuse
            await client.put_many({f"key:{i}": b"1" for i in range(50)})
            assert minting, "no key had a busy node as its first owner"
            vars(rooms[0])["on_mint"] = refuse
            await refused(lambda: client.put("key:0", b"never", timeout_s=0.5))
            minting.clear()
            put = asyncio.ensure_future(client.put("key:0", b"2"))
            await asyncio.sleep(0.3)
            assert not put.done()
            for admission in rooms:
                del vars(admission)["on_mint"]
            await put
            assert len({one.put_ids[0] for one in minting}) == 1 < len(minting)
            assert (await client.get("key:0", r=3)).value == b"2"

    run(scenario())
