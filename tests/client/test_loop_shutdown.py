"""Tests of an AsyncClient that is still open when all tasks of its event loop are cancelled."""

import asyncio

import pytest

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.server.coordinator.embedded import embedded_channel
from dynamo_ray.wire import peers
from tests.support.loopback import Loopback, run, until

in_both_modes = pytest.mark.parametrize("coordination", ["server", "client"])


@pytest.fixture
def attempts(monkeypatch):
    """The addresses of all attempts to connect."""
    addresses, connect = [], peers.connect

    def recorded(host, port, *args, **options):
        addresses.append((host, port))
        return connect(host, port, *args, **options)

    monkeypatch.setattr(peers, "connect", recorded)
    return addresses


async def open_client(cluster, coordination):
    if coordination == "server":
        return await cluster.connect()
    channel = await embedded_channel(cluster.config, cluster.secrets, cluster.view())
    session = Session([], None, {"here": channel})
    await session.open(5)
    return AsyncClient(session)


async def cancel_tasks(spared):
    tasks = asyncio.all_tasks() - spared
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@in_both_modes
@pytest.mark.parametrize("is_down_before", [False, True])
def test_no_attempt_to_connect_follows_the_cancellation(
    tmp_path, attempts, coordination, is_down_before
):
    """asyncio.run would report a later attempt with "Task was destroyed but it is pending!"."""

    async def scenario():
        async with Loopback(tmp_path, nodes=3) as cluster:
            spared = asyncio.all_tasks()
            await open_client(cluster, coordination)
            if is_down_before:
                await cluster.kill_all()
                await asyncio.sleep(0.2)
            await cancel_tasks(spared)
            await cluster.kill_all()
            attempts.clear()
            await asyncio.sleep(0.9 * peers.PAUSE_S)
            assert not attempts

    run(scenario())


@pytest.mark.extended
@in_both_modes
def test_client_that_is_still_used_reconnects(tmp_path, coordination):
    async def scenario():
        async with Loopback(tmp_path, nodes=3) as cluster:
            spared = asyncio.all_tasks()
            client = await open_client(cluster, coordination)
            await client.put("key", b"first")
            await cancel_tasks(spared)
            for value in (b"second", b"third"):
                for member in (*cluster.nodes.values(), *cluster.coordinators.values()):
                    for connection in tuple(member.listener.connections):
                        connection.abort()
                await asyncio.sleep(10)
                await client.put("key", value)
                assert (await client.get("key")).values == (value,)

    run(scenario())


@pytest.mark.extended
def test_cancelled_attempt_to_connect_is_repeated(tmp_path, monkeypatch):
    async def scenario():
        async with Loopback(tmp_path, nodes=3) as cluster:
            spared = asyncio.all_tasks()
            client = await cluster.connect()
            await asyncio.sleep(1)
            with monkeypatch.context() as patch:
                patch.setattr(peers, "connect", lambda *_, **__: asyncio.Event().wait())
                for channel in client.session.channels.values():
                    channel.connection.abort()
                await asyncio.sleep(1)
                await cancel_tasks(spared)
            assert not client.session.is_connected
            await until(lambda: client.session.is_connected, 5)

    run(scenario())


def test_wait_that_has_just_begun_starts_no_task_after_the_cancellation(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=3) as cluster:
            spared = asyncio.all_tasks()
            client = await cluster.connect()
            waiting = asyncio.create_task(client.exact.wait("key", after=0, timeout_s=50))
            await asyncio.sleep(0)
            await cancel_tasks(spared)
            assert waiting.cancelled() and asyncio.all_tasks() <= spared

    run(scenario())


def test_cancelled_start_of_a_coordinator_in_the_client_leaves_nothing_running(tmp_path, attempts):
    async def scenario():
        async with Loopback(tmp_path, nodes=3) as cluster:
            view = cluster.view()
        before = asyncio.all_tasks()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(embedded_channel(cluster.config, cluster.secrets, view), 0.1)
        attempts.clear()
        await asyncio.sleep(10)
        assert not attempts and asyncio.all_tasks() <= before

    run(scenario())


@pytest.mark.extended
def test_client_still_learns_of_new_coordinators_after_each_cancellation(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            spared = asyncio.all_tasks()
            client = await cluster.connect()
            for _ in range(3):  # the first one comes before the task has begun
                await cancel_tasks(spared)
                await asyncio.sleep(2)
            await cluster.start_coordinator("c2")
            await cluster.kill_coordinator("c1")
            await asyncio.sleep(10)
            await client.put("key", b"value")

    run(scenario())


@pytest.mark.extended
def test_coordinator_in_the_client_still_detects_failures_after_the_cancellation(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=5) as cluster:
            spared = asyncio.all_tasks()
            client = await open_client(cluster, "client")
            await cancel_tasks(spared)
            await asyncio.sleep(2)
            cluster.hang(cluster.owners_of(b"key")[0])
            detector = client.session.channels.here._server.detector
            # Much later, the silent connection would be closed even without ticks.
            await asyncio.sleep(2 * cluster.config.settings.times.suspect_s)
            assert len(detector.suspected) == 1

    run(scenario())


@in_both_modes
def test_closed_client_starts_no_task_after_the_cancellation(tmp_path, coordination):
    async def scenario():
        async with Loopback(tmp_path, nodes=3) as cluster:
            spared = asyncio.all_tasks()
            client = await open_client(cluster, coordination)
            await cancel_tasks(spared)
            await client.close()
            await cluster.kill_all()
            await asyncio.sleep(5)
            assert asyncio.all_tasks() <= spared

    run(scenario())
