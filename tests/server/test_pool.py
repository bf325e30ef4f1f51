"""Tests of clients while the pool of coordinators grows and shrinks under load."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.admin.status import status
from dynamo_ray.client.transport import session as sessions
from dynamo_ray.client.transport.channels import Channels
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.pool import serving, with_leave_records
from dynamo_ray.core.settings import settings_from
from dynamo_ray.native import ENVIRONMENT
from tests.support.load import Load
from tests.support.loopback import Loopback, run, until

PATIENT = {"suspect_s": 5.0}


def size(client: Any) -> int:
    return len(client.session.channels)


def busy_coordinators(cluster: Loopback) -> list[str]:
    """Return the names of the coordinators that have requests in flight."""
    return [name for name, one in cluster.coordinators.items() if one.in_flight]


def names(view: View) -> list[str]:
    return [record.name for record in serving(view)]


@pytest.fixture(autouse=True)
def frequent_view_refresh(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "REFRESH_S", 0.5)


@pytest.mark.extended
def test_coordinator_pool_resizes_under_load_without_errors(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client = await cluster.connect(nodes_too=True)
            async with Load(client) as load:
                await load.more(100)
                for name in ("c2", "c3"):
                    await cluster.start_coordinator(name)
                await until(lambda: size(client) == 3)
                await load.more(300)
                assert all(server.requests > 20 for server in cluster.coordinators.values())
                for name in ("c3", "c1"):  # c1 is the client's initial coordinator
                    await cluster.end_coordinator(name)
                await load.more(200)
                await until(lambda: size(client) == 1)
                await load.more(200)
            assert load.errors == []
            await load.check(client)

    run(scenario())


@pytest.mark.extended
def test_stopped_coordinator_is_dropped_by_clients_nodes_and_status(tmp_path: Path) -> None:
    """The client drops both its channel and its seed address for the stopped coordinator."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect()
            await until(lambda: size(client) == 2)
            channel = client.session.channels.named()["c1"]
            await cluster.end_coordinator("c1")
            await until(lambda: size(client) == 1 and channel.closed)
            await until(lambda: not client.session._seed_peers.peers)
            for node in cluster.nodes.values():
                await until(lambda node=node: names(node.view) == ["c2"])
            found = await status(client.session, cluster.credentials)
            assert [one["name"] for one in found.coordinators] == ["c2"]
            await cluster.start_coordinator("c1")
            await until(lambda: size(client) == 2)
            await cluster.healthy()
            assert (await status(client.session, cluster.credentials)).healthy

    run(scenario())


@pytest.mark.extended
def test_removed_coordinator_stays_removed_after_full_restart(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            await cluster.end_coordinator("c2")
            for node in cluster.nodes.values():
                await until(lambda node=node: names(node.view) == ["c1"])
            await cluster.stop_all()
            cluster._pool = ["c1"]
            await cluster.start_all()
            client = await cluster.connect()
            assert names(client.session.view) == ["c1"]

    run(scenario())


def test_stopping_coordinator_finishes_puts_in_flight(tmp_path: Path) -> None:
    settings = settings_from({"n": 1, "r": 1, "w": 1, "times": PATIENT})

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, settings=settings) as cluster:
            client = await cluster.connect()
            await until(lambda: size(client) == 2)
            await client.put("key", b"before")
            await until(lambda: not busy_coordinators(cluster))
            cluster.hang("n1")
            putting = asyncio.create_task(client.put("key", b"meanwhile", timeout_s=5))
            await until(lambda: busy_coordinators(cluster))
            [busy] = busy_coordinators(cluster)
            ending = asyncio.create_task(cluster.end_coordinator(busy))
            await asyncio.sleep(0.4)
            assert not ending.done() and busy in cluster.coordinators
            cluster.wake("n1")
            await putting
            await ending
            assert (await client.get("key")).values == (b"meanwhile",)

    run(scenario())


def test_stopping_coordinator_waits_no_longer_than_its_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The interrupted put is retried at another coordinator with its put id and applied once."""
    monkeypatch.setenv(ENVIRONMENT, "0")  # so that the test can drop the replies of the nodes

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect(timeout_s=10)
            await until(lambda: size(client) == 2)
            found = await client.put("key", b"before")
            await until(lambda: not busy_coordinators(cluster))
            for server in cluster.coordinators.values():  # drop the replies of the nodes
                vars(server.ordinary).update(_on_end=lambda *_: None, _wake=lambda: None)
            putting = asyncio.create_task(client.put("key", b"after", found.context))
            await until(lambda: busy_coordinators(cluster))
            [busy] = busy_coordinators(cluster)
            for server in cluster.coordinators.values():
                vars(server.ordinary).pop("_on_end")
            begun = asyncio.get_running_loop().time()
            await cluster.end_coordinator(busy, timeout_s=0.4)
            assert asyncio.get_running_loop().time() - begun < 3.0, "waited for the put's timeout"
            await putting
            found = await client.get("key", r=3, strict=True)
            assert [sibling.value for sibling in found.siblings] == [b"after"]

    run(scenario())


@pytest.mark.extended
def test_clients_avoid_a_coordinator_that_refuses_every_request(tmp_path: Path) -> None:
    """Clients avoid a coordinator that refuses everything, although it always looks idle."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect()
            await until(lambda: size(client) == 2)
            refusing = cluster.coordinators["c1"]
            refusing.leaving = True
            async with Load(client, workers=4) as load:
                await load.more(400)
            assert load.errors == [] and size(client) == 2
            assert refusing.requests < 60, "expected only a few per 0.2 s"

    run(scenario())


@pytest.mark.extended
def test_coordinator_ignores_the_removal_of_a_predecessor_with_the_same_name(
    tmp_path: Path,
) -> None:
    """A coordinator overrides the removal of an earlier run, but obeys that of its current run."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect()
            node = cluster.nodes["n1"]
            earlier = [replace(one, member=b"an earlier run") for one in serving(node.view)]
            node.learn(with_leave_records(View().with_records(earlier), ("c2",), 2**47))
            await until(lambda: names(node.view) == ["c1", "c2"])
            await until(lambda: names(client.session.view) == ["c1", "c2"])
            assert not cluster.coordinators["c1"].leaving
            node.learn(with_leave_records(node.view, ("c2",), 0))
            await until(lambda: cluster.coordinators["c1"].leaving)
            await until(lambda: names(client.session.view) == ["c2"])

    run(scenario())


# ---- how a client chooses a coordinator


class FakeChannel:
    """A fake channel to a coordinator that counts how often it is closed."""

    connected = True

    def __init__(self, *_: Any) -> None:
        self.closed = 0

    def close(self) -> None:
        self.closed += 1

    def set_address(self, address: tuple[str, int]) -> None:
        pass


def test_connection_to_a_removed_coordinator_closes_after_its_last_reply(tmp_path: Path) -> None:
    from tests.core.membership.test_pool import NOW_MS, record

    view = View().with_records([record("c1"), record("c2")])
    channels = Channels({}, FakeChannel, 0)
    channels.follow(view)
    one, other = channels.values()
    channels.begun(one, 3)
    channels.begun(one, 1)
    channels.follow(with_leave_records(view, (), NOW_MS))
    assert channels.values() == [] and channels.coordinators.ordered(0) == []
    assert (one.closed, other.closed) == (0, 1)
    channels.ended(one, 3)
    assert one.closed == 0
    channels.ended(one, 1)
    assert one.closed == 1
