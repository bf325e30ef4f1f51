"""The RedisStore of py-key-value, whose source distribution has no tests."""

import asyncio

import pytest
from key_value.aio.stores.redis import RedisStore


@pytest.fixture
async def store(url):
    async with RedisStore(url=url) as store:
        yield store


async def test_value_can_be_put_read_and_deleted_within_its_collection(store):
    await store.put("a", {"text": "žluťoučký"}, collection="one")
    assert await store.get("a", collection="one") == {"text": "žluťoučký"}
    assert await store.get("a", collection="other") is None
    assert [await store.delete("a", collection="one") for _ in range(2)] == [True, False]


@pytest.mark.parametrize("ttl", [None, 100])
async def test_many_values_can_be_put_read_and_deleted_at_once(store, ttl):
    keys = [f"key{number}" for number in range(100)]
    values = [{"key": key} for key in keys]
    await store.put_many(keys, values, ttl=ttl)
    assert await store.get_many([*keys, "missing"]) == [*values, None]
    assert await store.delete_many([*keys, "missing"]) == 100


async def test_value_expires(store):
    await store.put("short", {"a": 1}, ttl=1)
    await store.put("long", {"a": 2}, ttl=100)
    await asyncio.sleep(1.1)
    assert await store.get_many(["short", "long"]) == [None, {"a": 2}]


async def test_keys_of_a_collection_are_listed(store):
    await store.put_many(["a", "b"], [{}, {}], collection="one")
    await store.put("c", {}, collection="other")
    assert sorted(await store.keys("one")) == ["a", "b"]


async def test_destroy_removes_everything(store):
    await store.put("a", {"a": 1})
    assert await store.destroy()
    assert await store.get("a") is None
