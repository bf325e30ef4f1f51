"""Tests of `activity`, which tells the busiest keys and clients, and the slow calls."""

import asyncio

import pytest

from dynamo_ray import AsyncClient
from dynamo_ray.client.transport.relaying import relay
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.coordination.activity import ClientName, SlowCall, SlowCalls, client_name_from
from dynamo_ray.core.coordination.hedging import Hedging
from dynamo_ray.core.messages.kinds import REPAIR
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.settings import Settings
from dynamo_ray.native import module
from dynamo_ray.wire.keys import client_credentials, read_only_token
from tests.add_ons.redis.harness import CACHE, serving
from tests.support.loopback import Loopback, run

FEW = Settings(partitions=16)
SHOP, BATCH = ClientName("web", 7, job="01", deployment="shop/Carts"), ClientName("etl", 8)


async def named(cluster, name, token=None):
    session = Session(cluster.addresses, client_credentials(token or cluster.token))
    session.name = name
    await session.open(5.0)
    cluster._clients.append(client := AsyncClient(session))
    return client


async def sampled_during(client, *calls, times=200):
    """Return the activity of a second in which each call is made `times` times."""

    async def repeat(call):
        await asyncio.sleep(0.1)
        for number in range(times):
            await call(number)

    return (await asyncio.gather(client.activity(1.0), *map(repeat, calls)))[0]


@pytest.mark.parametrize("has_fast_path", [True, False])
def test_busiest_key_and_client_are_named(tmp_path, monkeypatch, has_fast_path):
    if not has_fast_path:
        monkeypatch.setenv("DYNAMO_RAY_NATIVE", "0")

    async def scenario():
        async with Loopback(tmp_path, settings=FEW) as cluster:
            shop, batch = await named(cluster, SHOP), await named(cluster, BATCH)
            reader = await named(cluster, None, read_only_token(cluster.token))
            found = await sampled_during(
                reader,
                lambda _: shop.get("hot"),
                lambda _: shop.put("hot", b""),
                lambda _: shop.exact.add("hits"),
                lambda at: batch.put_many({f"{at}/{one}": b"" for one in range(125)}),
                times=80,
            )
            hot, hits = found.keys[:2]
            assert (hot.kind, hot.key, hot.client) == ("ordinary", b"hot", SHOP)
            assert (hits.kind, hits.key, hits.reads_per_s) == ("exact", b"hits", 0)
            assert hot.reads_per_s + hot.writes_per_s == pytest.approx(160, rel=0.5)
            assert [one.client for one in found.clients] == [BATCH, SHOP]
            assert found.clients[0].writes_per_s == pytest.approx(10_000, rel=0.2)
            assert found.clients[0].reads_per_s == 0, "the read of a put's clock is not counted"
            if has_fast_path and module():
                served = [one._fast_path.stats()[0][0] for one in cluster.coordinators.values()]
                assert sum(served) > 72, "sampling keeps the fast path"
            assert (await reader.activity(0.1)).keys == []

    run(scenario())


def test_each_redis_command_counts_under_its_client_and_database(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            await redis.pipeline("SELECT 3", "CLIENT SETNAME cache")
            commands = ["INCR hits"], ["GET hits"], ["INCR hits", "GET hits"]
            found = await sampled_during(
                await cluster.connect(), lambda at: redis.pipeline(*commands[at % 3])
            )
            (key,) = found.keys
            assert (key.kind, key.key, key.client.program) == (
                "redis 3",
                b"hits",
                "Redis client cache",
            )
            assert (key.reads_per_s, key.writes_per_s) == pytest.approx((133, 133), rel=0.05)

    run(scenario())


@pytest.mark.parametrize("pause_s", [0.05, 0.4])  # the second falls back to Python
def test_slow_call_names_its_client_and_the_node_that_it_waited_for(tmp_path, pause_s):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, settings=FEW) as cluster:
            shop = await named(cluster, SHOP)
            await shop.put("cart", b"tea", w=3)
            cluster.hang("n2")
            asyncio.get_running_loop().call_later(pause_s, cluster.wake, "n2")
            await shop.get("cart", r=3, timeout_s=pause_s + 0.09)
            await asyncio.sleep(5)
            call = max((await shop.activity(0.1)).slow_calls, key=lambda one: one.took_s)
            assert (call.operation, call.key, call.client) == ("get", b"cart", SHOP)
            assert call.waited_for == ["n2"] and call.took_s == pytest.approx(pause_s, abs=0.02)

    run(scenario())


@pytest.mark.parametrize("has_fast_path", [True, False])
@pytest.mark.parametrize("operation", ["put", "delete", "exact_put", "exact_delete", "exact_add"])
def test_slow_write_is_named_by_its_operation(tmp_path, monkeypatch, operation, has_fast_path):
    monkeypatch.setattr(Hedging, "max_fallbacks", 0)  # or Python would finish a late request
    if not has_fast_path:
        monkeypatch.setenv("DYNAMO_RAY_NATIVE", "0")

    async def scenario():
        async with Loopback(tmp_path, nodes=3, settings=FEW) as cluster:
            shop = await named(cluster, SHOP)
            await shop.exact.put("cart", b"1")
            context = (await shop.put("cart", b"tea", w=3)).context
            await asyncio.sleep(2)
            for name in cluster.owners_of(b"cart")[1:]:
                cluster.hang(name)
                asyncio.get_running_loop().call_later(0.03, cluster.wake, name)
            await {
                "put": lambda: shop.put("cart", b"", context),
                "delete": lambda: shop.delete("cart", context=context),
                "exact_put": lambda: shop.exact.put("cart", b""),
                "exact_delete": lambda: shop.exact.delete("cart"),
                "exact_add": lambda: shop.exact.add("cart"),
            }[operation]()
            assert (await shop.activity(0.1)).slow_calls[0].operation == operation

    run(scenario())


def test_slow_exact_write_names_the_frozen_owners_whichever_proposes(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, settings=FEW) as cluster:
            shop = await named(cluster, SHOP)
            for frozen in ["n1", "n2"], ["n1", "n3"], ["n2", "n3"]:
                await shop.exact.add("hits")
                await asyncio.sleep(5)
                for name in frozen:
                    cluster.hang(name)
                    asyncio.get_running_loop().call_later(0.3, cluster.wake, name)
                await shop.exact.add("hits")
                assert (await shop.activity(0.1)).slow_calls[0].waited_for == frozen

    run(scenario())


@pytest.mark.parametrize(
    ("command", "reads", "writes"),
    [
        ("KEYS *", 20, 0),
        ("SCAN 0", 20, 0),
        ("DBSIZE", 20, 0),
        ("RANDOMKEY", 20, 0),
        ("COPY a b REPLACE", 20, 20),
        ("FLUSHDB", 20, 1),
    ],
)
def test_redis_command_of_several_requests_counts_for_its_client(tmp_path, command, reads, writes):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis = await cluster.redis()
            await redis.pipeline("CLIENT SETNAME cache", "SET a 1")
            found = await sampled_during(
                await cluster.connect(), lambda _: redis.pipeline(command), times=20
            )
            (one,) = found.clients
            assert one.client.program == "Redis client cache"
            assert (one.reads_per_s, one.writes_per_s) == pytest.approx((reads, writes), rel=0.05)

    run(scenario())


def test_keys_of_first_seen_count_for_their_caller(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, settings=FEW) as cluster:
            shop = await named(cluster, SHOP)
            found = await sampled_during(
                shop,
                lambda at: shop.exact.first_seen([f"{at}/{one}" for one in range(100)]),
                times=20,
            )
            assert [one.client for one in found.clients] == [SHOP]
            assert found.clients[0].writes_per_s == pytest.approx(2000, rel=0.05)

    run(scenario())


def test_listing_counts_for_its_client_but_as_no_key(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, settings=FEW) as cluster:
            shop = await named(cluster, ClientName("a task"))
            shop.session.rename(SHOP)
            found = await sampled_during(shop, lambda _: anext(shop.keys("cart:"), None))
            assert ([one.client for one in found.clients], found.keys) == ([SHOP], [])

    run(scenario())


def test_missing_coordinator_is_named(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, settings=FEW) as cluster:
            client = await cluster.connect()
            await cluster.kill_coordinator("c2")
            assert "c2" in (await client.activity(0.1)).notes[-1]

    run(scenario())


def test_coordinator_relays_nothing_that_changes_a_node(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, settings=FEW) as cluster:
            reader = await named(cluster, None, read_only_token(cluster.token))
            assert (await relay(reader.session, "n1", REPAIR, (-1,), 1.0))[0] == Refused.KIND

    run(scenario())


def test_night_of_slow_calls_does_not_displace_the_slowest():
    calls = SlowCalls()
    for second in range(6 * 3600):
        for took_s in (0.03, 2.0 if second == 720 else 0.02, 0.02):
            if not calls.counts_only(1000 * second, took_s) and (second < 900 or second % 20 == 0):
                calls.add(SlowCall(1000 * second, took_s, "get", False, b"k", 1, SHOP, []))
    kept = calls.recent(6 * 3_600_000)
    assert len(kept) == 200 and kept[-1].wall_ms == 21_580_000
    assert [(one.wall_ms, one.calls) for one in kept if one.took_s == 2.0] == [(720_000, 3)]
    assert calls.recent(31 * 3_600_000) == []


def test_name_is_bounded_whatever_a_client_sends():
    name = client_name_from(["h" * 9999, "no pid", [b"x"], "01", "a", "d", "a later field"])
    assert name == ClientName("h" * 200, 0, "", "01", "a", "d")
