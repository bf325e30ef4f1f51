"""Tests that dead keys cost a listing few requests, and that a scan fetches a bounded size."""

import asyncio

import pytest

from dynamo_ray.core.node.ranges import RangeQueries
from dynamo_ray.core.settings import Settings
from tests.native.inline_servers import counting
from tests.support.loopback import Loopback, run

FEW = Settings(partitions=8)
KEYS = [b"order:%05d" % number for number in range(6000)]
LIVE = [KEYS[2999], *KEYS[-19:]]
DEAD = sorted(set(KEYS) - set(LIVE))


async def listed(client, **terms):
    return [key async for key in client.keys("order:", **terms)]


async def with_dead_keys(cluster, expires=False):
    client = await cluster.connect(w=3, timeout_s=10)
    await client.put_many(dict.fromkeys(KEYS, b"open"))
    if expires:
        await client.put_many(dict.fromkeys(DEAD, b"closed"), ttl_s=0.1)
        await asyncio.sleep(0.2)
    else:
        await client.delete_many(DEAD)
    return client


@pytest.mark.parametrize("expires", [False, True])
def test_dead_keys_are_skipped_at_the_nodes(tmp_path, monkeypatch, expires):
    async def scenario():
        async with Loopback(tmp_path, nodes=4, settings=FEW) as cluster:
            client = await with_dead_keys(cluster, expires)
            await cluster.kill_node("n4")
            with counting(monkeypatch, RangeQueries, "_answer") as asked:
                assert await listed(client, limit=20) == LIVE
            assert sum(one.most for _, _, one, _ in asked if not one.dead_at_ms) < 3 * 2100

    run(scenario())


def test_key_among_dead_ones_is_listed_by_the_merge_of_all_copies(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, settings=FEW) as cluster:
            client = await cluster.connect(w=3, timeout_s=10)
            await client.put_many(dict.fromkeys(KEYS, b"open"))
            maps = [node.node.replica.maps for node in cluster.nodes.values()]
            stale = [dict(one) for one in maps[0]]
            await client.delete_many(KEYS)
            dead = [dict(one) for one in maps[0]]
            await client.put(KEYS[4000], b"again")
            for at in range(8):
                if KEYS[2000] in stale[at]:  # one owner has missed this delete
                    maps[0][at][KEYS[2000]] = stale[at][KEYS[2000]]
                if KEYS[4000] in dead[at]:  # and only one has this put
                    maps[1][at][KEYS[4000]] = maps[2][at][KEYS[4000]] = dead[at][KEYS[4000]]
            assert await listed(client, limit=5) == [KEYS[4000]]

    run(scenario())


@pytest.mark.parametrize("exact", [False, True])
def test_scan_fetches_about_4_mib_at_once_whatever_came_before(tmp_path, monkeypatch, exact):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, settings=FEW) as cluster:
            client = await cluster.connect(timeout_s=10)
            store = client.exact if exact else client
            await store.put_many({f"a{number:03}": b"" for number in range(100)})
            for number in range(24):
                await store.put(f"b{number:03}", bytes(500_000))
            with counting(monkeypatch, type(store), "get_many") as fetched:
                assert len([row async for row in store.scan("")]) == 124
            assert [sum(key >= b"b" for key in keys) for _, keys in fetched] == [8, 8, 8]

    run(scenario())
