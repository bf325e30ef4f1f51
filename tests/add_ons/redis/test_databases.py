"""Tests that each numbered database has its own keys. commands.txt has the replies of Redis."""

import asyncio
import re

import pytest

from dynamo_ray.add_ons.redis import store
from dynamo_ray.add_ons.redis.logic import budget
from dynamo_ray.errors import LockBusyError
from dynamo_ray.wire.keys import read_only_token
from tests.add_ons.redis.harness import CACHE, serving
from tests.add_ons.redis.test_keyspace import scanned
from tests.support.loopback import run

STORED = "dynamo-ray:first-seen:db:1:"


async def selected(cluster, database):
    redis = await cluster.redis()
    assert await redis("SELECT", database) == "OK"
    return redis


def test_clearing_a_cache_spares_the_locks_and_counters_of_python_clients(tmp_path):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            cache, exact = await selected(cluster, 1), (await cluster.connect()).exact
            await exact.add("last-order", 1000)
            async with exact.lock("lock:checkout", ttl_s=60):
                replies = await cache.pipeline("SET last-order 5", "FLUSHDB", "GET last-order")
                assert replies == ["OK", "OK", None]
                with pytest.raises(LockBusyError):
                    async with exact.lock("lock:checkout", wait_s=0.1):
                        pass
            assert await exact.add("last-order") == 1001

    run(scenario())


def test_no_name_reaches_a_key_of_another_database(tmp_path):
    key = STORED + "k"

    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            zero, one, two = [await selected(cluster, number) for number in range(3)]
            await one("SET k 1")
            for redis in zero, two:
                for line in (f"GET {key}", f"MEMORY USAGE {key}", "RANDOMKEY"):
                    assert await redis(line) is None
                lines = f"MGET {key}", f"COPY {key} b", f"KEYS {STORED}*", "FLUSHDB"
                assert await redis.pipeline(*lines) == [[None], 0, [], "OK"]
                script = "redis.call('select', 1) return redis.call('del', 'k')"
                for name in "k", key:
                    assert "no effect" in await redis("EVAL", script, 1, name)
            for line in ("SET K 2", "SETEX K 9 2", "INCR K", "MSET K 2", "DEL K"):
                assert (await zero(line.replace("K", key))).code == "NOPERM"
                assert await two(line.replace("K", key)) in ("OK", 3, 1)
            *_, reply = await two.pipeline("WATCH k", "SELECT 1", "MULTI", "DEL k", "EXEC")
            assert reply.code == "CROSSSLOT"
            assert await one("GET k") == b"1"
            assert await one("MEMORY USAGE k") > 0

    run(scenario())


@pytest.mark.extended
def test_listings_of_several_pages_keep_the_databases_apart(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "PAGE_KEYS", 2)
    keys = {
        0: [b"a", b"z"],
        1: [b"0:a", b"dynamo-ray:first-seen:id:s", b"langgraph/head/t", b"\xff", b"\xff\xff"],
        10: [b"a", b"b", b"c"],
    }

    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            exact = (await cluster.connect()).exact
            await exact.first_seen(["a"], name="s")
            own = [key async for key in exact.keys("")]
            clients = {number: await selected(cluster, number) for number in keys}
            for number, redis in clients.items():
                assert {await redis("SET", key, 1) for key in keys[number]} == {"OK"}
            for number, redis in clients.items():
                assert await scanned([redis], "COUNT", 1) == [[key] for key in keys[number]]
                assert await redis.pipeline("KEYS *", "DBSIZE") == [keys[number], len(keys[number])]
            cursor, _ = await clients[1]("SCAN 0 COUNT 1")
            assert await clients[0]("SCAN", cursor) == [b"0", keys[0]]
            counts = re.findall(rb"db\d+:keys=\d+", await redis("INFO keyspace"))
            assert counts == [b"db0:keys=2", b"db1:keys=5", b"db10:keys=3"]
            assert await redis("FLUSHALL") == "OK"
            assert [key async for key in exact.keys("")] == own

    run(scenario())


def test_prefix_counts_toward_the_length_of_a_key(tmp_path):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis, longest = await selected(cluster, 1), "k" * 997
            assert await redis("SET", longest, 1) == "OK"
            for line in (f"SET {longest}k 1", f"MSET a 1 {longest}k 1"):
                assert "1 to 997 bytes here, and this one has 998" in await redis(line)
                lines = "SELECT 0", "MULTI", "SELECT 1", "SET a 1", line, "EXEC", "SELECT 1"
                assert (await redis.pipeline(*lines))[-2].code == "EXECABORT"
            assert "this one has 0" in await redis("SET", "", 1)
            assert await redis(f"GET {longest}k") is None
            assert await redis(f"KEYS {longest}kk*") == []
            assert await redis("KEYS *") == [longest.encode()]

    run(scenario())


def test_plain_commands_keep_their_fast_paths_in_any_database(tmp_path):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis, other = await selected(cluster, 1), await selected(cluster, 1)
            cluster.server().store.run = None  # the slow path
            assert await redis("SET a/b 1 EX 100") == await redis("SET n 1") == "OK"
            assert {*await asyncio.gather(redis("INCR n"), other("INCR n"))} == {2, 3}
            assert await redis.pipeline("GET a/b", "GET n") == [b"1", b"3"]
            assert (await (await cluster.connect()).exact.get(STORED + "n")).value == b"3"

    run(scenario())


def test_database_outlasts_a_failed_transaction_and_a_login_but_not_reset(tmp_path, monkeypatch):
    monkeypatch.setattr(budget, "MAX_BYTES", 5000)

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, reader = await selected(cluster, 1), read_only_token(cluster.token)
            await redis("SET k 1")
            lines = "MULTI", "SELECT 0", *["INFO"] * 20, "SELECT 1", "EXEC"
            assert (await redis.pipeline(*lines))[-1].code == "ERR"
            await redis("AUTH", reader)
            assert b" db=1 " in await redis("CLIENT INFO")
            lines = "RESET", f"AUTH {reader}", "GET k", "SELECT 1", "GET k"
            assert await redis.pipeline(*lines) == ["RESET", "OK", None, "OK", b"1"]
            for line in ("SET k 2", "FLUSHDB", "FLUSHALL", "COPY k k DB 2"):
                assert (await redis(line)).code == "NOPERM"

    run(scenario())
