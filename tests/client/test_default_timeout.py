"""Tests of the difference between the cluster's default time-out and one that is given."""

import asyncio
from dataclasses import replace

import pytest

from dynamo_ray import DynamoError
from dynamo_ray.core.settings import settings_from
from dynamo_ray.process import runtime
from tests.support.loopback import Loopback, run

SETTINGS = settings_from({"times": {"suspect_s": 9.0, "timeout_s": 0.5}})


def test_explicit_timeout_equal_to_the_default_still_limits_the_whole_update(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=SETTINGS) as cluster:
            client = await cluster.connect()

            def hang(old):
                for name in cluster.nodes:
                    cluster.hang(name)
                return b""

            began = runtime.monotonic()
            with pytest.raises(DynamoError):
                await client.update("key", hang, timeout_s=SETTINGS.times.timeout_s)
            assert runtime.monotonic() - began < 1

    run(scenario())


def test_connected_client_adopts_the_clusters_new_default_timeout(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=SETTINGS) as cluster:
            client = await cluster.connect()
            times = replace(SETTINGS.times, timeout_s=5.0)
            client.session.settings = replace(SETTINGS, times=times)
            assert client.timeout_s == 5
            for _ in range(3):  # the last takes the fast path
                await client.put("key", b"value")
                await asyncio.sleep(0.2)
            for name in cluster.nodes:
                cluster.hang(name)
            get = asyncio.ensure_future(client.get("key"))
            await asyncio.sleep(1)
            assert not get.done()
            for name in cluster.nodes:
                cluster.wake(name)
            assert (await get).value == b"value"

    run(scenario())
