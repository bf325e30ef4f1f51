"""Tests of `usage`, which tells what takes the memory."""

import asyncio

import pytest

from dynamo_ray import CONCURRENT, BadRequestError, OverloadedError, UnavailableError
from dynamo_ray.core.heaviest import Heaviest
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Limits, Settings
from dynamo_ray.core.usage import prefix_finder
from dynamo_ray.server.node import usage_driver
from dynamo_ray.wire.connections import Connection
from tests.support.loopback import Loopback, run, until

FEW = Settings(partitions=16)
DATABASE_2 = "dynamo-ray:first-seen:db:2:"


def keys_by_prefix(usage):
    return {(one.kind, one.prefix): one.keys for one in usage.prefixes}


async def filled(cluster):
    client = await cluster.connect(w=3)
    await client.put_many({f"photo:eu:{number}": bytes(5000) for number in range(100)})
    await client.put_many({f"photo:us:{number}": bytes(5000) for number in range(50)}, ttl_s=99)
    await client.put_many({f"cart:{number}": b"{}" for number in range(700)}, ttl_s=99)
    await client.exact.put_many({"login:1": b"ada", DATABASE_2 + "photo:1": bytes(9000)})
    return client


def test_keys_and_bytes_are_counted_once_by_prefix_and_kind(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, settings=FEW) as cluster:
            client = await filled(cluster)
            await client.delete_many([f"cart:{number}" for number in range(200)])
            await client.put("cart:old", b"", ttl_s=0.1)
            for value in b"a", b"b", b"c":
                await client.put("cart:full", value, CONCURRENT)
            await asyncio.sleep(0.2)
            usage = await client.usage()
            assert keys_by_prefix(usage) == {
                ("ordinary", b"photo:"): 150,
                ("ordinary", b"cart:"): 501,
                ("redis 2", b"photo:"): 1,
                ("exact", b"login:"): 1,
            }
            photos = usage.prefixes[0]
            assert 150 * 5000 < photos.bytes < 150 * 5200
            assert photos.bytes_without_lifetime / photos.bytes == pytest.approx(2 / 3, abs=0.01)
            assert (usage.keys, usage.dead_keys, usage.notes) == (653, 201, [])
            assert (usage.largest[0].kind, usage.largest[0].key) == ("redis 2", b"photo:1")
            assert [(one.key, one.amount) for one in usage.most_siblings] == [(b"cart:full", 3)]
            assert keys_by_prefix(await client.usage("photo:")) == {
                ("ordinary", b"photo:eu:"): 100,
                ("ordinary", b"photo:us:"): 50,
                ("redis 2", b"photo:"): 1,
            }

    run(scenario())


def test_no_value_crosses_the_network(tmp_path, monkeypatch):
    async def scenario():
        async with Loopback(tmp_path, settings=FEW) as cluster:
            client, sizes, reply = await filled(cluster), [], Connection.reply_frame
            monkeypatch.setattr(
                Connection, "reply_frame", lambda to, x: sizes.append(len(x)) or reply(to, x)
            )
            assert (await client.usage()).keys == 852 and 0 < max(sizes) < 2000

    run(scenario())


def test_other_owners_count_for_those_that_are_away_and_the_rest_is_estimated(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, settings=FEW) as cluster:
            client = await filled(cluster)
            await cluster.kill_node("n1")
            cluster.hang("n2")
            usage = await client.usage()
            assert (usage.keys, usage.notes) == (852, [])
            await cluster.kill_node("n3")
            await cluster.kill_node("n4")
            usage = await client.usage()
            assert usage.keys == pytest.approx(852, rel=0.2) and "estimated" in usage.notes[0]
            with pytest.raises(BadRequestError, match="longer than any key"):
                await client.usage(bytes(5000))
            await cluster.kill_node("n5")
            with pytest.raises(UnavailableError):
                await client.usage()

    run(scenario())


def test_what_a_round_leaves_is_counted_in_the_next(tmp_path, monkeypatch):
    monkeypatch.setattr(usage_driver, "MAX_COUNT_S", 0.0)

    async def scenario():
        async with Loopback(tmp_path, settings=FEW) as cluster:
            assert (await (await filled(cluster)).usage()).keys == 852

    run(scenario())


def test_owner_that_may_lack_keys_does_not_count(tmp_path, monkeypatch):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, settings=FEW) as cluster:
            client, replica = await filled(cluster), cluster.nodes["n1"].node.replica
            await until(lambda: not replica.in_doubt)
            for states in replica.maps:
                states.clear()
            monkeypatch.setattr(
                Replica, "in_doubt", property(lambda x: x.owned if x is replica else frozenset())
            )
            assert (await client.usage()).keys == 852

    run(scenario())


def test_hundred_calls_at_once_are_all_answered_exactly(tmp_path, caplog):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, settings=Settings(partitions=4)) as cluster:
            client = await cluster.connect(w=3)
            await client.put_many({f"t{at % 100}:{at}": b"" for at in range(2000)})
            found = await asyncio.gather(*(client.usage(f"t{at}:") for at in range(100)))
            assert [(one.keys, one.notes) for one in found] == [(20, [])] * 100

    run(scenario())
    assert not [one for one in caplog.records if one.exc_info]


def test_call_that_finds_all_nodes_busy_ends_at_its_time_out(tmp_path, monkeypatch):
    monkeypatch.setattr(usage_driver, "MAX_COUNTS", 0)

    async def scenario():
        async with Loopback(tmp_path, nodes=3, settings=FEW) as cluster:
            client = await cluster.connect()
            with pytest.raises(OverloadedError, match="other calls of `usage`"):
                await asyncio.wait_for(client.usage(timeout_s=1), 1.1)

    run(scenario())


@pytest.mark.parametrize("is_exact", [False, True])
def test_owner_that_catches_up_counts_only_if_it_must_and_then_with_a_note(tmp_path, is_exact):
    settings = Settings(partitions=16, limits=Limits(repair_bytes=2**20))

    async def scenario():
        async with Loopback(tmp_path, 3, 1, settings) as cluster:
            client = await cluster.connect(timeout_s=10)
            await client.exact.put("other", b"")
            await cluster.kill_node("n2")
            values = {f"cart:{number}": bytes(50_000) for number in range(200)}
            await (client.exact if is_exact else client).put_many(values)
            await cluster.start_node("n2", first_start=False)
            await cluster.settled()
            usage = await client.usage("cart:")
            assert (usage.keys, usage.notes) == (200, [])
            await cluster.kill_node("n1")
            await cluster.kill_node("n3")
            usage = await client.usage("cart:")
            assert usage.keys < 200 and "may have missed writes" in usage.notes[0]

    run(scenario())


def test_heavy_name_is_found_among_many_in_bounded_memory():
    sums = Heaviest(most=10)
    for number in range(10_000):
        sums.add(number, [1])
        sums.add("heavy", [2])
        assert len(sums._rows) <= 20
    name, (weight,) = sums.rows()[0]
    assert name == "heavy" and weight <= 20_000 <= weight + sums.error and sums.error


@pytest.mark.parametrize(
    ("start", "key", "prefix"),
    [
        (b"", b"my-app:cart:1", b"my-app:"),
        (b"", b"logs/2027/a", b"logs/"),
        (b"", b"cart-14075", b"cart-"),
        (b"", b"user17", b"user"),
        (b"", b"config", b""),
        (b"a.", b"a.b\n:c", b"a.b\n:"),
        (b"cart:", b"cart:17", b"cart:"),
    ],
)
def test_prefix_ends_after_the_next_separator(start, key, prefix):
    assert prefix_finder([start])(key)[0] == prefix
