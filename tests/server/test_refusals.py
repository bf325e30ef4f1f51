"""Tests that servers refuse unauthorized, malformed, misrouted, expired and excess requests."""

import asyncio
import dataclasses
import os
import struct
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.client.results import CONCURRENT
from dynamo_ray.core.membership.membership import View, view_from
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.kinds import (
    COPIED,
    COPY,
    DIGESTS,
    HEARD,
    KNOWN,
    NEWS,
    SCAN,
    VIEW,
    VIEWED,
    WHERE,
)
from dynamo_ray.core.messages.messages import Code, Fetch, Merge, Mint, Minted, Refused
from dynamo_ray.core.replica.pages import COPY_KEYS
from dynamo_ray.core.settings import settings_from
from dynamo_ray.core.versions.version import EMPTY_CLOCK
from dynamo_ray.errors import ClusterNotFoundError, OverloadedError
from dynamo_ray.process import runtime
from dynamo_ray.server.member_server import monotonic_ms
from dynamo_ray.wire.frames import pack
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import Credentials, client_credentials, peer_credentials
from tests.support.loopback import HOST, Loopback, run, run_for_real, until

KEY = b"key"


def mint_of(cluster: Loopback, key: bytes = KEY) -> Mint:
    partition = partition_of(key, cluster.config.settings.partitions)
    return Mint([key], [partition], [b"value"], [EMPTY_CLOCK], [os.urandom(16)], [0])


async def caller(cluster: Loopback, name: str, credentials: Credentials) -> Any:
    server = cluster.nodes.get(name) or cluster.coordinators[name]
    assert server.record is not None
    return await connect(server.record.host, server.record.port, credentials)


def peer_of(cluster: Loopback) -> Credentials:
    return peer_credentials(cluster.secrets[0], cluster.config.cluster_id)


async def refusal(connection: Any, kind: int, fields: Any) -> Code:
    answer_kind, answer = await connection.request(kind, fields, 2.0)
    assert answer_kind == Refused.KIND, answer
    assert isinstance(answer[1], str) and answer[1]
    return Code(answer[0])


def test_node_refuses_client_requests_except_listings_of_a_partition(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            owner = cluster.owners_of(KEY)[0]
            node = cluster.nodes[owner]
            client = await caller(cluster, owner, client_credentials(cluster.token))
            mint = mint_of(cluster)
            epoch = node.ring.epoch_of(mint.partitions[0])
            state = Merge([KEY], mint.partitions, [b"state"])
            for message in (mint, state, Fetch([KEY], mint.partitions)):
                fields = (monotonic_ms() + 2000, epoch, *to_fields(message))
                assert await refusal(client, message.KIND, fields) == Code.FORBIDDEN
            assert cluster.states_of(KEY)[owner] is None

            peer = await caller(cluster, owner, peer_of(cluster))
            fields = (monotonic_ms() + 2000, epoch, *to_fields(mint))
            assert (await peer.request(Mint.KIND, fields, 2.0))[0] == Minted.KIND
            state = cluster.states_of(KEY)[owner]
            assert state is not None
            page = await client.request(COPY, (mint.partitions[0], b""), 2.0)
            assert page == (COPIED, [[KEY], [state], COPY_KEYS, True])
            for name in set(cluster.nodes) - {owner}:
                await cluster.kill_node(name)  # otherwise a rebuild would soon clear the doubt
            node.node.replica.doubted |= {mint.partitions[0]}
            page = await client.request(COPY, (mint.partitions[0], b""), 2.0)
            assert page == (COPIED, [[KEY], [state], COPY_KEYS, False])
            client.close()
            peer.close()

    run(scenario())


def test_coordinator_refuses_requests_meant_for_nodes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            for credentials in (client_credentials(cluster.token), peer_of(cluster)):
                connection = await caller(cluster, "c1", credentials)
                fields = to_fields(mint_of(cluster))
                assert await refusal(connection, Mint.KIND, fields) == Code.BAD_REQUEST
                connection.close()

    run(scenario())


def test_client_may_read_the_view_but_not_change_it(tmp_path: Path) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            view = cluster.nodes["n1"].view
            end = View(removals={cluster.config.member("n2").node: b""})
            for name in ("n1", "c1"):
                client = await caller(cluster, name, client_credentials(cluster.token))
                assert await refusal(client, NEWS, (end.to_rows(),)) == Code.FORBIDDEN
                assert await refusal(client, DIGESTS, (b"",)) == Code.FORBIDDEN
                kind, fields = await client.request(VIEW, (), 2.0)
                assert kind == VIEWED and view_from(fields[0]).nodes() == view.nodes()
                client.close()
            peer = await caller(cluster, "n1", peer_of(cluster))
            for strange in ((), (b"x",), ([[1], [], [], []],)):
                assert await refusal(peer, NEWS, strange) == Code.BAD_REQUEST
            assert await peer.request(NEWS, (view.to_rows(),), 2.0) == (HEARD, [])
            kind, fields = await peer.request(DIGESTS, (7,), 2.0)
            assert kind == KNOWN and view_from(fields[1]) == cluster.nodes["n1"].view
            assert not cluster.nodes["n1"].view.removals
            peer.close()

    run(scenario())


def test_request_based_on_another_ring_version_is_refused(tmp_path: Path) -> None:
    """A node refuses a request that assumes other owners, and stores nothing (rule same-ring)."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            owner = cluster.owners_of(KEY)[0]
            peer = await caller(cluster, owner, peer_of(cluster))
            other, none = Code.OTHER_EPOCH, Code.BAD_REQUEST
            for epoch, code in ((b"another ring", other), (7, none), (None, none)):
                for message in (mint_of(cluster), Fetch([KEY], [0])):
                    fields = (monotonic_ms() + 2000, epoch, *to_fields(message))
                    assert await refusal(peer, message.KIND, fields) == code
            assert cluster.states_of(KEY)[owner] is None
            peer.close()

    run(scenario())


def test_expired_requests_are_refused(tmp_path: Path) -> None:
    """A node also refuses a mint whose deadline is missing or too far in the future."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            owner = cluster.owners_of(KEY)[0]
            mint = mint_of(cluster)
            epoch = cluster.nodes[owner].ring.epoch_of(mint.partitions[0])
            peer = await caller(cluster, owner, peer_of(cluster))
            for expires_ms in (1, monotonic_ms() - 50, 0, -1, monotonic_ms() + 3_600_000):
                fields = (expires_ms, epoch, *to_fields(mint))
                assert await refusal(peer, Mint.KIND, fields) == Code.EXPIRED
            fields = (monotonic_ms() - 50, epoch, *to_fields(Fetch([KEY], [0])))
            assert await refusal(peer, Fetch.KIND, fields) == Code.EXPIRED
            assert cluster.states_of(KEY)[owner] is None
            peer.close()

    run(scenario())


@pytest.mark.parametrize("kind", [0xFFFF, SCAN, COPY, WHERE, Mint.KIND, Fetch.KIND, 40, 41])
def test_malformed_requests_get_a_prompt_error_reply(tmp_path: Path, kind: int) -> None:
    nonsense: list[list[Any]] = [
        [],
        [None],
        [10**12],
        [b"x", b"x", b"x", b"x", b"x", b"x", b"x", b"x", b"x"],
        [10**12, b""],
        [-1, b""],
        ["0", ""],
        [0, 0],
        [True, b""],
    ]

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            for name in ("n1", "c1"):
                for credentials in (client_credentials(cluster.token), peer_of(cluster)):
                    connection = await caller(cluster, name, credentials)
                    for fields in nonsense:
                        await refusal(connection, kind, fields)
                    connection.close()
            client = await cluster.connect()
            await client.put("key", b"still serving", w=3)

    run(scenario())


async def send_raw(address: tuple[str, int], data: bytes) -> bytes:
    """Send raw bytes to the address and return the first response, or b"" if the server closes."""
    reader, writer = await asyncio.open_connection(*address)
    writer.write(data)
    try:
        return await asyncio.wait_for(reader.read(100_000), 5)
    except ConnectionError:
        return b""
    finally:
        writer.close()


@pytest.mark.extended
def test_invalid_bytes_close_only_the_connection_that_sent_them(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client = await cluster.connect()
            node = cluster.nodes["n1"]
            assert node.listener is not None
            huge = b"DR" + struct.pack(">BBII", 1, 0, 0xFFFFFFFF, 0)
            for data in (b"GET / HTTP/1.1\r\n\r\n", os.urandom(100_000), huge, huge * 1000):
                await send_raw((HOST, node.listener.port), data)
            known = await caller(cluster, "n1", client_credentials(cluster.token))
            for data in (huge, b"DR" + os.urandom(1000), pack((2, 30, 0))[:-1] + b"x"):
                garbler = await caller(cluster, "n1", client_credentials(cluster.token))
                garbler._transport.write(data + bytes(20))
                await until(lambda garbler=garbler: garbler.closed_by is not None)
            assert node.listener.counts["garbage"] >= 5
            assert known.connected, "another connection was closed too"
            known.close()
            await client.put("key", b"x", w=3)
            assert not any(node.detector.suspected for node in cluster.nodes.values())

    run_for_real(scenario())


def test_unauthenticated_connection_is_closed_after_a_timeout(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            listener = cluster.nodes["n1"].listener
            assert listener is not None
            assert 0 < listener.options.handshake_s <= 10
            listener.options = dataclasses.replace(listener.options, handshake_s=0.2)
            began = runtime.monotonic()
            assert await send_raw((HOST, listener.port), b"") == b""
            assert 0.1 < runtime.monotonic() - began < 3
            await until(lambda: not listener.strangers)

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("timeout_s", [0.01, 0.1, 0.2, 0.3, 0.5])
def test_overloaded_coordinator_refuses_quickly(tmp_path: Path, timeout_s: float) -> None:
    """Two nodes hang, so requests pile up until the coordinator reaches its in-flight limit.

    A request with a short timeout then raises OverloadedError. The others wait for capacity.
    """
    settings = settings_from({"limits": {"in_flight": 8}, "times": {"suspect_s": 5.0}})

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=settings) as cluster:
            client = await cluster.connect()
            await client.put("key", b"before", w=3)
            for name in ("n1", "n2"):
                cluster.hang(name)
            clients = [await cluster.connect() for _ in range(12)]
            late = await cluster.connect()
            hanging = [
                asyncio.ensure_future(one.put(f"key:{i}", b"x", CONCURRENT, timeout_s=3))
                for i, one in enumerate(clients)
            ]
            coordinator = cluster.coordinators["c1"]
            await asyncio.sleep(1.2)  # until the slow path counts the requests of the inline server
            assert coordinator.in_flight >= 8
            began = runtime.monotonic()
            with pytest.raises(OverloadedError) as caught:
                await late.put("key", b"refused", timeout_s=timeout_s)
            assert runtime.monotonic() - began < timeout_s + 0.25, "refused too late"
            assert caught.value.retryable and caught.value.retry_after_s > 0
            for name in ("n1", "n2"):
                cluster.wake(name)
            ends = await asyncio.gather(*hanging, return_exceptions=True)
            kinds = {type(end).__name__ for end in ends}
            assert "Written" in kinds and "OverloadedError" not in kinds
            await until(lambda: coordinator.in_flight == 0)
            assert (await client.get("key", r=3, strict=True)).value == b"before"
            await client.put("key", b"after")

    run(scenario())


@pytest.mark.extended
def test_many_large_values_at_once_stay_within_the_frame_limit(tmp_path: Path) -> None:

    limits = {"frame_bytes": 6 << 20, "batch_bytes": 5 << 20, "sibling_bytes": 3 << 20}

    async def scenario() -> None:
        settings = settings_from({"limits": limits})
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=settings) as cluster:
            client = await cluster.connect(timeout_s=9)
            value = bytes(1 << 20)
            await asyncio.gather(*(client.put(f"single:{i}", value) for i in range(20)))
            await client.put_many({f"many:{i}": value for i in range(20)})
            for kind in ("single", "many"):
                found = await client.get_many([f"{kind}:{i}" for i in range(20)])
                assert all(one.value == value for one in found.values())
            gets = [client.get(f"single:{i}") for i in range(20)]
            assert all(one.value == value for one in await asyncio.gather(*gets))

    run(scenario())


@pytest.mark.extended
def test_client_retries_connecting_while_coordinators_are_at_their_connection_limit(
    tmp_path: Path,
) -> None:
    """A member at its connection limit refuses the client, which is not an authentication error."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            await cluster.connect()  # uses the only connection that each coordinator will allow
            listeners = [one.listener for one in cluster.coordinators.values()]
            usual = listeners[0].options
            for listener in listeners:
                listener.options = dataclasses.replace(usual, max_connections=1)
            with pytest.raises(ClusterNotFoundError, match="too many"):
                await cluster.connect()
            connecting = asyncio.ensure_future(cluster.connect())
            await asyncio.sleep(0.5)
            for listener in listeners:
                listener.options = usual
            client = await connecting
            await client.put("key", b"value")

    run(scenario())
