"""A change without a TTL keeps the expiry of a shared value, and gives it none that it lacks."""

import asyncio

import pytest

from dynamo_ray import CONCURRENT, OperationTimeoutError
from dynamo_ray.add_ons.crdt.logic import policy
from dynamo_ray.add_ons.crdt.logic.header import compaction_notice, header
from dynamo_ray.add_ons.crdt.logic.value import Kind
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.results import state_of
from tests.add_ons.crdt.requests import LARGE, on_cluster

SET_CHANGES = [
    lambda one: one.add("b"),
    lambda one: one.update(["b", "c"]),
    lambda one: one.discard("a"),
    lambda one: one.discard("absent"),
    lambda one: one.remove("a"),
    lambda one: one.clear(),
]
DICT_CHANGES = [
    lambda one: one.update(a=2),
    lambda one: one.update(b=2),
    lambda one: one.pop("a"),
    lambda one: one.set("tags").add("x"),
    lambda one: one.clear(),
]


async def expiries(client, key):
    return {one.expiry_ms for one in state_of(await client.get(key, r=3)).versions}


@pytest.mark.parametrize("padding", ["", LARGE], ids=["small", "large"])
@on_cluster()
async def test_every_change_keeps_the_expiry(cluster, client, padding):
    kinds = [
        (client.shared_set, lambda one: one.update(["a", padding]), SET_CHANGES),
        (client.shared_dict, lambda one: one.update(a=1, padding=padding), DICT_CHANGES),
        (client.shared_flag, lambda one: one.set(), [lambda x: x.set(), lambda x: x.clear()]),
    ]
    for opened, fill, changes in kinds:
        for number, change in enumerate(changes):
            key = f"{opened.__name__} {number}"
            await fill(opened(key, ttl_s=1000))
            before = await expiries(client, key)
            await asyncio.sleep(0.01)
            await change(opened(key))
            assert await expiries(client, key) == before != {0}, key


@pytest.mark.extended
@pytest.mark.parametrize("padding", ["", LARGE], ids=["small", "large"])
@on_cluster(siblings=32)
async def test_concurrent_changes_and_their_compactions_keep_the_expiry(cluster, client, padding):
    await client.shared_dict("dict", ttl_s=60).update(padding=padding)

    async def work(name):
        shared = (await cluster.connect(timeout_s=10)).shared_dict("dict")
        for number in range(policy.COMPACTION_PERIOD // 3):
            await shared.set("items").add(f"{name}{number}")
        await shared.update({name: 1})

    await asyncio.gather(*map(work, "abcd"))
    contents = await client.shared_dict("dict").read()
    assert len(contents) == 6 and len(contents["items"]) == 4 * (policy.COMPACTION_PERIOD // 3)
    await asyncio.sleep(61)
    assert not await client.shared_dict("dict").read()


async def copy_beside(client, source, key, ttl_s):
    await client.put(key, (await client.get(source)).value, CONCURRENT, ttl_s=ttl_s)


@on_cluster()
async def test_addition_that_missed_the_expiry_does_not_cancel_it(cluster, client):
    await client.shared_set("elsewhere").add("missed")
    await client.shared_set("set", ttl_s=5).update(["a", "b"])
    await copy_beside(await cluster.connect(), "elsewhere", "set", None)
    await client.shared_set("set").discard("a")
    assert await client.shared_set("set").read() == {"b", "missed"}
    await asyncio.sleep(6)
    assert not await client.shared_set("set").read()


@on_cluster()
async def test_leftovers_of_failed_changes_and_deletes_give_no_expiry(cluster, client):
    other = await cluster.connect()
    await client.shared_set("elsewhere").add("failed")
    await client.shared_set("large").add(LARGE)
    await copy_beside(other, "elsewhere", "large", 5)
    await client.shared_set("deleted").add("old")
    await client.shared_set("deleted").delete_key()
    for key, marker in (("reserved", header), ("announced", compaction_notice)):
        await client.shared_set(key).add("a")
        await other.put(key, marker(Kind.SET), CONCURRENT, ttl_s=5)
    for key in ("large", "deleted", "reserved", "announced"):
        await client.shared_set(key).update(["new", "gone"])
        await client.shared_set(key).discard("gone")
    await asyncio.sleep(6)
    for key in ("large", "deleted", "reserved", "announced"):
        assert "new" in await client.shared_set(key).read(), key


@on_cluster()
async def test_expired_removal_beside_a_lasting_copy_gives_no_expiry(cluster, client):
    other = await cluster.connect()
    await client.shared_set("set").update(["a", "b", "c"])
    lasting = (await client.get("set")).value
    await client.shared_set("set", ttl_s=1).discard("a")
    await other.put("set", lasting, CONCURRENT)
    await asyncio.sleep(2)
    await client.shared_set("set").discard("b")
    assert await client.shared_set("set").read() == {"c"}


@on_cluster()
async def test_unconfirmed_rewrite_does_not_revive_a_value_that_has_expired(
    cluster, client, monkeypatch
):
    await client.shared_set("set", ttl_s=1).update(["a", "b"])

    async def time_out_once(*_):
        monkeypatch.undo()
        await asyncio.sleep(1.5)
        raise OperationTimeoutError(2, 0, True)

    monkeypatch.setattr(AsyncClient, "_write_back", time_out_once)
    with pytest.raises(OperationTimeoutError):
        await client.shared_set("set").discard("a")
    assert not await client.shared_set("set").read()
