"""Tests of how FLUSHDB and FLUSHALL delete: in batches, beside other clients, and completely."""

import asyncio

import pytest

from dynamo_ray.add_ons.redis import deletion, store
from dynamo_ray.core.messages.exact import ClientExact, Kind
from dynamo_ray.core.messages.messages import Code, Refused
from tests.add_ons.redis.harness import CACHE, serving
from tests.support.loopback import run

KEYS = [f"page:{number}" for number in range(45)]


@pytest.fixture(autouse=True)
def small_groups(monkeypatch):
    monkeypatch.setattr(store, "PAGE_KEYS", 20)
    monkeypatch.setattr(deletion, "KEYS_AT_ONCE", 10)


async def filled(cluster, refusal=None):
    """Return a client of a cache, and the requests that delete. The first may get a `refusal`."""
    redis, shared, sent = await cluster.redis(), cluster.server().store, []
    await redis.pipeline("SELECT 1", *(f"SET {key} x EX 900" for key in KEYS))
    ask = shared._ask

    def recording(message, expires, answer):
        if isinstance(message, ClientExact) and Kind.DELETE in message.kinds:
            sent.append(message)
            if refusal and len(sent) == 1:
                return answer(Refused(refusal, "refused"))
        return ask(message, expires, answer)

    shared._ask = recording
    return redis, sent


@pytest.mark.parametrize("command", ["FLUSHDB", "FLUSHALL ASYNC"])
def test_flush_deletes_in_bounded_batches_without_conditions(tmp_path, command):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis, sent = await filled(cluster)
            replies = await redis.pipeline(command, "SET page:9 new", "KEYS *")
            assert replies == ["OK", "OK", [b"page:9"]]
            assert [len(one.keys) for one in sent] == [10, 10, 10, 10, 5]
            assert {condition for one in sent for condition in one.conditions} == {None}

    run(scenario())


@pytest.mark.parametrize(
    ("refusal", "reply", "left"), [(Code.OVERLOADED, "OK", 0), (Code.UNKNOWN, "UNKNOWN", 45)]
)
def test_flush_repeats_refused_deletes_and_stops_at_failed_ones(tmp_path, refusal, reply, left):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis, _ = await filled(cluster, refusal)
            assert (await redis("FLUSHDB")).split()[0] == reply
            assert await redis("DBSIZE") == left

    run(scenario())


@pytest.mark.extended
def test_simultaneous_flushes_all_succeed(tmp_path):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis, _ = await filled(cluster)
            clients = redis, await cluster.redis(), await cluster.redis("c2")
            assert await asyncio.gather(*(one("FLUSHALL") for one in clients)) == ["OK"] * 3
            assert await redis("DBSIZE") == 0

    run(scenario())


def test_listed_key_stays_if_it_has_become_the_stores_own(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            exact = (await cluster.connect()).exact
            await exact.put_many({"app/turn/1": b"dynamo-ray:turn:x", "app/turn/2": b"left"})
            keys = [b"app/turn/1", b"app/turn/2"]
            assert await deletion.Deletion(cluster.server().store, keys).done is None
            assert [key async for key in exact.keys("app/")] == [b"app/turn/1"]

    run(scenario())
