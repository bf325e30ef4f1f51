"""Tests of which coordinator a client with `coordination="client"` uses after an outage."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.settings import Settings
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator.embedded import embedded_channel
from dynamo_ray.server.coordinator.embedded_restarts import EmbeddedCoordinator
from tests.support.loopback import Loopback, run, until

SETTINGS = Settings(partitions=2)


@asynccontextmanager
async def looking_up(folder):
    """Yield a cluster whose nodes are down, a client, its channel, and a queue for lookups.

    A lookup waits for the next result, so it is as rare as the test wants.
    """
    async with Loopback(folder, nodes=3, coordinators=0, settings=SETTINGS) as cluster:
        results = asyncio.Queue()
        place = EmbeddedCoordinator(await channel_with(cluster, cluster.view()), results.get)
        client = AsyncClient(Session([], None, {"here": place}))
        await client.session.open(5.0)
        await client.exact.put("key", b"value")
        await cluster.stop_all()
        await until(lambda: place._looking)
        yield cluster, client, place, results
        await client.close()


async def start_at_new_ports(cluster, before):
    """Start the stopped nodes while the ports that they have in the view `before` are taken."""
    listen = asyncio.get_running_loop().create_server
    others = [await listen(asyncio.Protocol, one.host, one.port) for one in before.nodes().values()]
    await cluster.start_all()
    for other in others:
        other.close()


async def channel_with(cluster, view):
    return await embedded_channel(cluster.config, cluster.secrets, view)


@pytest.mark.parametrize("nodes_return", ["before the lookup ends", "after it"])
def test_client_reconnects_after_a_cluster_restart_even_if_discovery_returned_no_nodes(
    tmp_path, nodes_return
):
    async def scenario():
        async with looking_up(tmp_path) as (cluster, client, _, results):

            async def restart():
                await cluster.start_all()
                await asyncio.sleep(1.0)

            useless = await channel_with(cluster, View())
            if nodes_return == "before the lookup ends":
                await restart()
            results.put_nowait(useless)
            await asyncio.sleep(0.1)
            if nodes_return == "after it":
                await restart()
            assert (await client.exact.get("key")).value == b"value"
            assert useless._server._closing

    run(scenario())


def test_embedded_coordinator_is_not_restarted_if_nodes_come_back_at_the_same_addresses(
    tmp_path,
):
    async def scenario():
        async with looking_up(tmp_path) as (cluster, _, place, results):
            first = place._server
            await cluster.start_all()
            await asyncio.sleep(1.0)
            results.put_nowait(await channel_with(cluster, cluster.view()))
            await asyncio.sleep(0.1)
            assert results.empty()
            assert place._server is first

    run(scenario())


def test_client_reaches_nodes_restarted_on_new_ports_even_if_its_first_reconnect_drops(
    tmp_path,
):
    async def scenario():
        async with looking_up(tmp_path) as (cluster, client, place, results):
            await start_at_new_ports(cluster, place._server.view)
            found = await channel_with(cluster, cluster.view())
            for peer in found._server.peers.values():
                peer.close()
            results.put_nowait(found)
            await asyncio.sleep(1.0)
            assert (await client.exact.get("key")).value == b"value"

    run(scenario())


def test_embedded_coordinator_starts_without_waiting_if_it_knows_no_nodes(tmp_path):
    async def scenario():
        began = runtime.monotonic()
        (await channel_with(Loopback(tmp_path, settings=SETTINGS), View())).close()
        assert runtime.monotonic() - began < 0.1

    run(scenario())
