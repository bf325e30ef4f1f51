"""redis-py, blocking and with asyncio, over RESP2 and RESP3."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
import redis.asyncio


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def protocol(request):
    return request.param


@pytest.fixture
def client(url, protocol):
    with redis.Redis.from_url(url, protocol=protocol) as client:
        yield client


@pytest.fixture
async def async_client(url, protocol):
    async with redis.asyncio.Redis.from_url(url, protocol=protocol) as client:
        yield client


def test_wrong_password_is_refused(url, protocol):
    with pytest.raises(redis.AuthenticationError):
        redis.Redis.from_url(url.replace("@", "x@"), protocol=protocol).get("a")


def test_binary_strings_are_stored_with_their_ttl(client):
    value = bytes(range(256)) * 1000
    assert client.set(b"\x00\r\n", value, nx=True, ex=100)
    assert client.set(b"\x00\r\n", "other", nx=True) is None
    assert client.mget(b"\x00\r\n", "missing") == [value, None]
    assert 90 < client.ttl(b"\x00\r\n") <= 100
    assert client.incrbyfloat("number", 1.5) == 1.5
    assert [client.delete(key) for key in (b"\x00\r\n", "number", "missing")] == [1, 1, 0]


def test_write_of_several_keys_is_refused(client):
    for pipeline in (client.pipeline().set("a", 1).set("b", 1), client.pipeline().delete("a", "b")):
        with pytest.raises(redis.exceptions.ClusterCrossSlotError, match="redis_consistency"):
            pipeline.execute()
    assert client.pipeline().get("a").get("b").execute() == [None, None]


@pytest.mark.parametrize("transaction", [False, True])
def test_pipeline_replies_in_order(client, transaction):
    pipeline = client.pipeline(transaction)
    for number in range(100):
        key = "key" if transaction else f"key{number}"
        pipeline.set(key, number).incr(key)
    assert pipeline.execute() == [reply for number in range(100) for reply in (True, number + 1)]


def test_error_in_transaction_does_not_stop_the_other_commands(client):
    pipeline = client.pipeline().set("a", "text").incr("a").append("a", "s")
    stored, error, length = pipeline.execute(raise_on_error=False)
    assert (stored, type(error), length) == (True, redis.ResponseError, 5)


def test_transaction_fails_if_watched_key_changed(client):
    with client.pipeline() as pipeline:
        pipeline.watch("a")
        client.set("a", "theirs")
        pipeline.multi()
        with pytest.raises(redis.WatchError):
            pipeline.set("a", "ours").execute()
    assert client.get("a") == b"theirs"


def test_concurrent_transactions_lose_no_update(client):
    def add_one(pipeline):
        count = int(pipeline.get("count") or 0)
        pipeline.multi()
        pipeline.set("count", count + 1)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda _: client.transaction(add_one, "count"), range(40)))
    assert client.get("count") == b"40"


def test_unsupported_command_leaves_the_connection_usable(client):
    pipeline = client.pipeline(transaction=False).lpush("list", "a").exists("list")
    error, exists = pipeline.execute(raise_on_error=False)
    assert "LPUSH is not supported" in str(error) and exists == 0


async def test_lock_excludes_other_tasks(async_client):
    async def add_one():
        async with async_client.lock("lock", timeout=30, sleep=0.01):
            await async_client.set("count", int(await async_client.get("count") or 0) + 1)

    await asyncio.gather(*(add_one() for _ in range(10)))
    assert await async_client.mget("count", "lock") == [b"10", None]


async def test_scan_finds_matching_keys(async_client):
    for key in [f"{kind}:{number}" for kind in "ab" for number in range(100)]:
        await async_client.set(key, "")
    found = {key async for key in async_client.scan_iter("a:*", count=7)}
    assert found == {b"a:%d" % number for number in range(100)}
