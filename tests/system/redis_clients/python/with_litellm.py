"""LiteLLM's cache. No model is called: the answers are given as `mock_response`."""

import time

import litellm
import pytest
import redis
from litellm.caching.caching import Cache
from litellm.caching.redis_cache import RedisCache


async def test_batch_get_reflects_single_and_pipelined_writes(url):
    cache = RedisCache(url=url)
    cache.set_cache("a", {"a": 1}, ttl=100)
    await cache.async_set_cache_pipeline([("b", 2), ("c", 3)], ttl=100)
    await cache.async_delete_cache("c")
    assert await cache.async_batch_get_cache(["a", "b", "c"]) == {"a": {"a": 1}, "b": 2, "c": None}


async def test_counters_add_up_and_keep_their_ttl(url):
    cache = RedisCache(url=url)
    assert [await cache.async_increment("spent", 1.25, ttl=100) for _ in range(2)] == [1.25, 2.5]
    assert cache.increment_cache("requests", 3, ttl=100) == 3
    assert await cache.async_get_ttl("spent") == pytest.approx(95, abs=5)


def test_second_completion_comes_from_the_cache(url, monkeypatch):
    def complete(answer):
        messages = [{"role": "user", "content": "Hello"}]
        reply = litellm.completion("gpt-4o", messages, caching=True, mock_response=answer)
        return reply.choices[0].message.content

    monkeypatch.setattr(litellm, "cache", Cache(type="redis", url=url))
    assert complete("first") == "first"
    deadline = time.monotonic() + 10  # the answer may be stored in the background
    with redis.Redis.from_url(url) as client:
        while not client.dbsize() and time.monotonic() < deadline:
            time.sleep(0.05)
    assert complete("second") == "first"
