"""Tests of `status` and `scan`, with all members up and with some down or hung."""

import asyncio
import json
import os
import socket
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.admin.scan import scan
from dynamo_ray.admin.status import _ask, is_listening, status
from dynamo_ray.cluster.connecting import by_address
from dynamo_ray.core.membership.membership import MemberRecord
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import AuthenticationError, ClusterNotFoundError, UnavailableError
from dynamo_ray.process import runtime
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.errors import CallError, Failure
from dynamo_ray.wire.keys import client_credentials, client_token
from tests.support.loopback import Loopback, Threaded, run, run_for_real, until


@pytest.mark.extended
def test_status_reports_all_members_of_a_healthy_cluster(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, zones=("a", "b")) as cluster:
            client = await cluster.connect()
            await until(lambda: len(client.session.channels) == 2)
            await client.put_many({f"key:{i}": b"x" for i in range(100)}, w=3)
            found = await status(client.session, client_credentials(cluster.token))
            assert found.healthy and found.name == "loopback"
            assert found.cluster_id == cluster.config.cluster_id.hex()
            assert (found.n, found.r, found.w, found.partitions) == (3, 2, 2, 256)
            assert found.durability == "synced"
            assert [node.name for node in found.nodes] == ["n1", "n2", "n3", "n4", "n5"]
            assert [node.zone for node in found.nodes] == ["a", "b", "a", "b", "a"]
            for node in found.nodes:
                server = cluster.nodes[node.name]
                assert server.record is not None
                assert (node.state, node.pid, node.hints) == ("up", runtime.process_id(), {})
                assert node.address == f"{server.record.host}:{server.record.port}"
                assert node.incarnation == server.incarnation.hex()
                assert node.log_bytes > 0 and node.longest_hold_ms >= 0
            assert sum(node.keys for node in found.nodes) == 300
            assert [one["name"] for one in found.coordinators] == ["c1", "c2"]
            assert all(one["state"] == "up" for one in found.coordinators)
            plain = json.loads(json.dumps(found.to_dict()))
            assert plain["schema"] == "dynamo_ray.status/1" and plain["healthy"]

    run(scenario())


@pytest.mark.extended
def test_status_reports_down_and_silent_nodes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            await cluster.kill_node("n1")
            cluster.hang("n2")
            hung = cluster.config.member("n2").node
            await until(
                lambda: all(hung in c.detector.suspected for c in cluster.coordinators.values())
            )
            await client.put_many({f"key:{i}": b"x" for i in range(100)})
            await until(lambda: cluster.hints() > 0)
            found = await status(client.session, client_credentials(cluster.token))
            states = {node.name: node.state for node in found.nodes}
            assert not found.healthy and states["n1"] == "down"
            assert states["n2"] == "silent" or states["n2"].startswith("suspected by")
            kept = [node.hints for node in found.nodes if node.hints]
            assert kept and all(set(hints) <= {"n1", "n2"} for hints in kept)
            cluster.wake("n2")
            await cluster.start_node("n1")
            await cluster.settled()
            await until(lambda: cluster.hints() == 0, 10)
            await cluster.healthy()
            found = await status(client.session, client_credentials(cluster.token))
            assert found.healthy

    run_for_real(scenario())


@pytest.mark.parametrize(("failure", "state"), [("LOST", "down"), ("TIMED_OUT", "silent")])
def test_status_shows_lost_connection_as_down_and_timeout_as_silent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failure: str, state: str
) -> None:

    async def request(*_: Any) -> None:
        raise CallError(Failure[failure])

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client = await cluster.connect()
            monkeypatch.setattr(Connection, "request", request)
            found = await status(client.session, client_credentials(cluster.token))
            assert {node.state for node in found.nodes} == {state}

    run(scenario())


@pytest.mark.extended
def test_node_with_a_full_accept_queue_counts_as_listening() -> None:
    """The accept queue of a process that has been hung for a long time is full."""

    async def scenario() -> None:
        with ExitStack() as stack:
            full = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
            port = full.getsockname()[1]
            for _ in range(8):
                waiting = stack.enter_context(socket.socket())
                waiting.setblocking(False)
                waiting.connect_ex(("127.0.0.1", port))
            hung = MemberRecord(b"i", 1, b"m", "node", "n1", "127.0.0.1", port)
            assert await is_listening(hung)
        assert not await is_listening(hung)

    run_for_real(scenario())


@pytest.mark.extended
def test_scan_finds_every_key_once(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=Settings(partitions=32)) as cluster:
            client = await cluster.connect()
            wanted = {f"key:{i}".encode() for i in range(700)}
            await client.put_many(dict.fromkeys(wanted, b"x"), w=3)
            lone = await cluster.connect()
            only = cluster.owners_of(b"only")[2]
            for name in cluster.owners_of(b"only")[:2]:
                cluster.hang(name)
            await lone.put("only", b"x", w=1, timeout_s=3)
            for name in cluster.owners_of(b"only")[:2]:
                cluster.wake(name)
            assert cluster.states_of(b"only")[only] is not None
            credentials = client_credentials(cluster.token)
            pages = [page async for page in scan(client.session, credentials)]
            keys = [key for page in pages for key in page]
            assert len(keys) == len(set(keys)) and set(keys) == wanted | {b"only"}

            await cluster.settled()
            await cluster.kill_node("n1")
            keys = [key async for page in scan(client.session, credentials) for key in page]
            assert set(keys) == wanted | {b"only"}, "every key should still have two owners"
            for name in ("n2", "n3", "n4", "n5"):
                await cluster.kill_node(name)
            with pytest.raises(
                UnavailableError, match="0 of 5 nodes returned all their data for partition"
            ):
                [page async for page in scan(client.session, credentials)]

    run(scenario())


@pytest.mark.extended
def test_scan_pages_through_a_large_partition(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dynamo_ray.core.replica.pages.SCAN_KEYS", 7)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client = await cluster.connect()
            wanted = {os.urandom(1 + i % 40) for i in range(3000)}
            await client.put_many(dict.fromkeys(wanted, b"x"), w=3)
            pages = [page async for page in scan(client.session, client_credentials(cluster.token))]
            assert {key for page in pages for key in page} == wanted

    run(scenario(), 30)


@pytest.mark.extended
def test_status_and_scan_work_with_an_address_and_a_token(tmp_path: Path) -> None:
    with Threaded(tmp_path, nodes=3) as threaded:
        token = threaded.cluster.token
        with by_address.client_at(threaded.address, token, timeout_s=5) as client:
            client.put_many({f"key:{i}": b"x" for i in range(50)})
        assert by_address.status(threaded.address, token).healthy
        keys = [key for page in by_address.scan(threaded.address, token) for key in page]
        assert len(keys) == 50
        pages = by_address.scan(threaded.address, token)
        next(pages)
        pages.close()
        with pytest.raises(AuthenticationError):
            by_address.status(threaded.address, client_token(bytes(32)))
        with pytest.raises(AuthenticationError):
            next(by_address.scan(threaded.address, "no token"))
        address = threaded.address
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dynamo_ray.cluster.connecting.sessions.CONNECT_S", 0.3)
        with pytest.raises(ClusterNotFoundError):
            by_address.status(address, token)


@pytest.mark.extended
def test_status_returns_in_time_if_all_nodes_hang(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            for name in ("n1", "n2", "n3", "n4", "n5"):
                cluster.hang(name)
            began = asyncio.get_running_loop().time()
            found = await status(client.session, client_credentials(cluster.token))
            assert asyncio.get_running_loop().time() - began < 10
            assert not found.healthy
            for name in ("n1", "n2", "n3", "n4", "n5"):
                cluster.wake(name)

    run(scenario())


@pytest.mark.extended
def test_status_and_scan_may_be_called_inside_a_running_loop(tmp_path: Path) -> None:
    """In a notebook, the blocking call occupies the caller's event loop."""
    with Threaded(tmp_path, nodes=3) as threaded:

        async def notebook() -> tuple[str, list[bytes]]:
            name = by_address.status(threaded.address, threaded.cluster.token).name
            keys = [k for p in by_address.scan(threaded.address, threaded.cluster.token) for k in p]
            return name, keys

        assert asyncio.run(notebook()) == ("loopback", [])


@pytest.mark.extended
def test_scan_includes_hinted_copies_and_refuses_partial_results(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            first, second, _ = cluster.owners_of(b"k")
            await cluster.kill_node(first)
            await client.put("k", b"v")
            credentials = client_credentials(cluster.token)
            pages = [page async for page in scan(client.session, credentials)]
            assert pages == [[b"k"]]
            await cluster.kill_node(second)
            with pytest.raises(UnavailableError, match=r"3 of 5 nodes .* fewer than 4"):
                async for _ in scan(client.session, client_credentials(cluster.token)):
                    pass

    run(scenario())


def test_node_at_the_address_of_a_dead_node_does_not_report_for_it(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            dead, alive = cluster.nodes["n1"].record, cluster.nodes["n2"].record
            credentials = client_credentials(cluster.token)
            assert await _ask(alive, credentials)
            assert await _ask(replace(dead, port=alive.port), credentials) is None

    run(scenario())
