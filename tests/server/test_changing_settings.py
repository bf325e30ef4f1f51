"""Tests of real servers with mixed settings, and of the clients that stay connected."""

import asyncio

import pytest

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.setting_changes import MAX_BYTES, changed, steps
from dynamo_ray.core.settings import Limits, Settings
from dynamo_ray.errors import ValueTooLargeError
from dynamo_ray.server.coordinator.embedded import embedded_channel
from dynamo_ray.server.coordinator.embedded_restarts import EmbeddedCoordinator
from dynamo_ray.server.coordinator.server import MIXED_SETTINGS
from tests.support.load import Load
from tests.support.loopback import Loopback, run, until

PHOTO = b"x" * 5_000_000


async def roll(cluster, given, between):
    old = cluster.config.settings
    for settings in steps([old], changed(old, given)):
        cluster.config = cluster.config.with_settings(settings)
        for name in [*cluster.nodes, *cluster.coordinators]:
            if name in cluster.nodes:
                await cluster.nodes.pop(name).close()
            else:
                await cluster.end_coordinator(name)
            await cluster.start_all()
            await asyncio.sleep(2 if name in cluster.nodes else 8)
            servers = [*cluster.coordinators.values()]
            is_reported = any(MIXED_SETTINGS in one.summary()["advice"] for one in servers)
            assert is_reported == any(one.config != cluster.config for one in servers)
            await between()


async def coordinating_client(cluster):
    first = await embedded_channel(cluster.config, cluster.secrets, cluster.view())
    session = Session([], None, {"here": EmbeddedCoordinator(first, asyncio.Queue().get)})
    await session.open(5.0)
    return AsyncClient(session)


@pytest.mark.extended
def test_requests_succeed_while_only_some_members_have_a_new_setting(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, settings=Settings(partitions=2)) as cluster:
            clients = [await cluster.connect(), await coordinating_client(cluster)]
            loads = []

            async def work():
                for client in clients:
                    async with Load(client, 1, name=str(len(loads))) as load:
                        await load.more(4)
                    loads.append(load)
                    await client.exact.add("count", 1)
                    # A node refuses a put that may last longer than its own settings allow.
                    await client.put("patient", b"x", timeout_s=60)

            with pytest.raises(ValueTooLargeError, match=r"settings limits\.value_bytes=5MiB"):
                await clients[0].put("photo", PHOTO)
            given = {"r": 3, "durability": "synced", "limits": {"value_bytes": len(PHOTO)}}
            await roll(cluster, given | {"times": {"timeout_s": 30, "heartbeat_s": 0.5}}, work)
            for client in clients:
                assert client.session.settings == cluster.config.settings
                await client.put("photo", PHOTO)
                assert (await client.get("photo")).value == PHOTO
            for load in loads:
                assert not load.errors
                await load.check(clients[0])
            assert await clients[0].exact.add("count", 0) == len(loads)
            await clients[1].close()

    run(scenario())


@pytest.mark.extended
def test_values_above_a_lowered_size_limit_can_still_be_read_rebuilt_and_deleted(tmp_path):
    async def scenario():
        settings = Settings(partitions=2, durability="memory", limits=Limits(value_bytes=9000))
        async with Loopback(tmp_path, nodes=3, settings=settings) as cluster:
            client, value = await cluster.connect(), b"x" * 9000
            await client.put("key", value, w=3)
            await client.exact.put("key", value)

            async def read():
                assert (await client.get("key")).value == value
                assert (await client.exact.get("key")).value == value

            limits = dict.fromkeys(("value_bytes", "sibling_bytes", "batch_bytes"), 1000)
            await roll(cluster, {"durability": "written", "limits": limits}, read)
            await cluster.kill_node("n1")
            (tmp_path / "n1").rename(tmp_path / "lost")
            await cluster.start_node("n1", first_start=False)
            await until(lambda: not cluster.differing([b"key"]))
            with pytest.raises(ValueTooLargeError):
                await client.put("key", value)
            await client.delete("key")
            await client.exact.delete("key")

    run(scenario())


@pytest.mark.slow
def test_largest_allowed_value_is_stored_and_recovered(tmp_path):
    async def scenario():
        settings = changed(Settings(partitions=2), {"limits": {"value_bytes": MAX_BYTES}})
        async with Loopback(tmp_path, nodes=3, settings=settings) as cluster:
            client, value = await cluster.connect(), b"x" * MAX_BYTES
            for keys in (client, client.exact):
                await keys.put("key", value)
            await cluster.stop_all()
            await cluster.start_all()
            client = await cluster.connect()
            for keys in (client, client.exact):
                assert len((await keys.get("key")).value) == MAX_BYTES

    run(scenario())
