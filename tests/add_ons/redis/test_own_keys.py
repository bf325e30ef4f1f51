"""Redis clients can neither change nor list the keys of first_seen and LangGraph."""

import re

import msgpack
import pytest
from langgraph.checkpoint.base import empty_checkpoint

from dynamo_ray.add_ons.redis import store
from dynamo_ray.add_ons.redis.commands.table import COMMANDS
from dynamo_ray.langgraph import DynamoRaySaver, DynamoRayStore
from dynamo_ray.langgraph.layout import ThreadKeys
from dynamo_ray.langgraph.threads.heads import PackedEntries, encode_head
from dynamo_ray.langgraph.threads.records import Head
from dynamo_ray.langgraph.threads.thread import random_name
from tests.add_ons.redis.harness import CACHE, Error, serving
from tests.support.loopback import run

WRITES = """\
SET K v; SET K v XX; SETEX K 9 v; PSETEX K 9 v; GETSET K v; GETDEL K; GETEX K EX 9; DELEX K IFNE v;
APPEND K v; SETRANGE K 0 v; INCR K; INCRBY K 2; DECR K; DECRBY K 2; SETBIT K 99999 1;
BITFIELD K SET u8 99999 1; EXPIRE K 9; EXPIRE K 9 LT; PEXPIRE K 0; EXPIREAT K 1; PEXPIREAT K 1;
DEL K; UNLINK K; MSET K v; COPY mine K REPLACE; EVAL "redis.pcall('del', KEYS[1])" 1 K"""
OWN = "dynamo-ray:first-seen:id:crawl"
ON_ABSENT_KEYS = ["SETNX K v", "MSETNX K v", "INCRBYFLOAT K 1"]


async def contents(client):
    return {key: (found.value, found.version) async for key, found in client.exact.scan("")}


async def fill(client, prefix):
    """Store a set, an item, and a thread with pages and a large value."""
    await client.exact.first_seen(["a"], name="crawl")
    await DynamoRayStore(client, prefix=prefix).aput(("users", "ann"), "likes", {"tea": True})
    saver = DynamoRaySaver(client, prefix=prefix, ttl_s=3600)
    config = {"configurable": {"thread_id": "chat", "checkpoint_ns": ""}}
    for n, size in enumerate([50_000] + [3000] * 20):
        checkpoint = empty_checkpoint()
        checkpoint["channel_values"], checkpoint["channel_versions"] = {"c": "x" * size}, {"c": n}
        config = await saver.aput(config, checkpoint, {}, {"c": n})


@pytest.mark.extended
@pytest.mark.parametrize("prefix", ["langgraph", "my/app"])
def test_no_command_changes_or_lists_internal_keys(tmp_path, monkeypatch, prefix):
    monkeypatch.setattr(store, "PAGE_KEYS", 2)
    lines = WRITES.replace("\n", " ").split("; ")

    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis, client = await cluster.redis(), await cluster.connect()
            await fill(client, prefix)
            before = await contents(client)
            for part in (b"first-seen:", b"/item/", b"/head/", b"/page/", b"/value/", b"/renewed"):
                assert any(part in key for key in before)
            await redis("MSET a 1 mine 1")
            for key, (value, _) in before.items():
                for line in lines:
                    reply = await redis(re.sub(r"\bK\b", key.decode(), line))
                    assert isinstance(reply, Error) and reply.code == "NOPERM", (line, key)
                assert await redis("GET", key) == value
            listed = await redis.pipeline("KEYS *", "SCAN 0", "DBSIZE")
            assert listed == [[b"a", b"mine"], [b"0", [b"a", b"mine"]], 2]
            assert await redis.pipeline("FLUSHDB", "FLUSHALL", "RANDOMKEY") == ["OK", "OK", None]
            assert await contents(client) == before

    tested = {line.split()[0].encode() for line in lines + ON_ABSENT_KEYS}
    untested = {name for name, command in COMMANDS.items() if command.writes} - tested
    assert untested == {b"FLUSHDB", b"FLUSHALL", b"EVALSHA", b"PERSIST"}
    run(scenario())


@pytest.mark.parametrize("prefix", ["langgraph", "my/app"])
def test_flush_spares_langgraph_items_that_are_large_or_have_long_names(tmp_path, prefix):
    items = {("docs",): {"text": "x" * 1_100_000}, ("n" * 1100,): {"tea": True}}

    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis = await cluster.redis()
            memory = DynamoRayStore(await cluster.connect(), prefix=prefix)
            for namespace, value in items.items():
                await memory.aput(namespace, "k", value)
            assert await redis("FLUSHDB") == "OK"
            for namespace, value in items.items():
                assert (await memory.aget(namespace, "k")).value == value

    run(scenario())


@pytest.mark.parametrize("prefix", ["langgraph", "my/app"])
def test_langgraphs_locks_and_heartbeats_cannot_be_deleted(tmp_path, prefix):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis, client = await cluster.redis(), await cluster.connect()
            await client.exact.put(ThreadKeys(prefix, "chat").heartbeat(f"1-{random_name()}"), b"")
            async with DynamoRaySaver(client, prefix=prefix).turn("chat"):
                before = await contents(client)
                leases = [key for key in before if b"/turn/" in key]
                assert [(await redis("DEL", key)).code for key in leases] == ["NOPERM"] * 2
                assert await redis.pipeline("KEYS *", "FLUSHDB") == [[], "OK"]
                assert await contents(client) == before

    run(scenario())


def test_write_of_an_internal_key_cancels_its_command_or_transaction(tmp_path):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis, client = await cluster.redis(), await cluster.connect()
            await client.exact.put("langgraph/turn/chat", b"token", ttl_s=100)
            assert (await redis("PERSIST langgraph/turn/chat")).code == "NOPERM"
            for line in [*ON_ABSENT_KEYS, "MSET a 1 K 1"]:
                assert (await redis(line.replace(" K", f" {OWN}"))).code == "NOPERM"
            for line in (f"SET {OWN} 1", f"DEL a {OWN}"):
                *_, reply = await redis.pipeline("MULTI", "SET a 1", line, "EXEC")
                assert reply.code == "EXECABORT"
            assert await redis("EXISTS a", OWN) == 0

    run(scenario())


SIMILAR = {
    b"a/data/b/c/d": b"1",
    b"a/data/b/c/renewed": b"1",
    b"dynamo-ray:script:mine": b"1",
    b"dynamo-ray:visits": b"1",
    b"git/head/main": msgpack.packb([1, ["commit"] * 17]),
    b"go/turn/5": b"0123456789abcdef0123",
    b"go/turn/5/0123456789abcdef0123": b"1",
    b"langgraph:cache:x": b"1",
    b"shop/item/!sale": b'{"format":1}',
    b"shop/item/42": b"1",
    b"toy/piece/%b/2/3/4" % (b"a" * 64): b"1",
}


@pytest.mark.extended
def test_keys_that_only_resemble_internal_keys_are_not_protected(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "PAGE_KEYS", 2)
    keys = list(SIMILAR)

    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis, client = await cluster.redis(), await cluster.connect()
            await client.exact.first_seen(["a"], name="crawl")
            for delete, reply in [(["DEL", *keys], len(keys)), (["FLUSHDB"], "OK")]:
                assert {await redis("SET", *pair, "EX", 99) for pair in SIMILAR.items()} == {"OK"}
                assert await redis("KEYS *") == keys
                assert await redis(*delete) == reply
                assert await redis("EXISTS", *keys) == 0

    run(scenario())


@pytest.mark.parametrize("length", [1, 31, 32, 256, 70_000])
def test_redis_client_cannot_write_a_value_that_looks_like_a_protected_langgraph_record(
    tmp_path, length
):
    head = encode_head(Head("t" * length, random_name(), random_name()), PackedEntries())

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            assert (await redis("SET x/head/y", head)).code == "NOPERM"
            assert await redis("SET x/head/y", head[:5]) == "OK"
            assert (await redis("APPEND x/head/y", head[5:])).code == "NOPERM"
            assert await redis("DEL x/head/y") == 1

    run(scenario())
