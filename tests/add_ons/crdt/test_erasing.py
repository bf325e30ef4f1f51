"""Searches the nodes' files for items that were removed from shared values (rule erased-values)."""

import asyncio

import pytest

from dynamo_ray import CONCURRENT
from dynamo_ray.client.async_client import AsyncClient
from tests.add_ons.crdt.requests import LARGE, on_cluster, slow_compactions, twenty_writers
from tests.server.node.erasing import files_with, snapshot_all

pytestmark = pytest.mark.extended

SECRET = "ada@example.org"
KEPT = {LARGE, *range(100)}


async def assert_erased(cluster):
    assert files_with(cluster.folder, SECRET.encode())
    assert await snapshot_all(cluster) == {}
    assert files_with(cluster.folder, SECRET.encode()) == []


@on_cluster()
async def test_every_kind_of_removal_and_a_reassigned_field_are_erased(cluster, client):
    for name in "discard", "remove":
        await client.shared_set(name).update([*KEPT, SECRET])
        await getattr(client.shared_set(name), name)(SECRET)
    users = [client.shared_dict(f"user:{number}") for number in range(4)]
    for user in users:
        await user.update({"large": LARGE, "other": 1, "more": 2})
    await users[0].update(mail=SECRET)
    await users[0].update(mail="new")
    for user in users[1:]:
        await user.set("mails").update([SECRET, "kept"])
    await users[1].set("mails").discard(SECRET)
    await users[2].update(mails={"kept"})
    await asyncio.gather(users[3].update(a=1), users[3].update(b=2), users[3].pop("mails"))
    before = [await user.read() for user in users]
    await assert_erased(cluster)
    assert [await user.read() for user in users] == before


@pytest.mark.parametrize("ttl_s", [None, 1000])
@pytest.mark.parametrize("kept", [KEPT, {1}], ids=["large", "small"])
@on_cluster()
async def test_concurrent_removals_are_all_erased(cluster, client, monkeypatch, kept, ttl_s):
    items = client.shared_set("set", ttl_s=ttl_s)
    await items.update([*kept, *(f"{SECRET}{n}" for n in range(40))])
    slow_compactions(monkeypatch, 0.1)
    await twenty_writers(cluster, lambda one, n: one.shared_set("set").remove(f"{SECRET}{n}"), 2)
    await assert_erased(cluster)
    assert await items.read() == kept


@on_cluster()
async def test_slow_assignment_does_not_store_a_removed_field_again(cluster, client, monkeypatch):
    await client.shared_dict("user").update(mail=SECRET, city="Paris")
    other = await cluster.connect()
    with monkeypatch.context() as patch:
        slow_compactions(patch, 2)
        slow = asyncio.ensure_future(other.shared_dict("user").update(city="Oslo"))
        await asyncio.sleep(1)
    await client.shared_dict("user").pop("mail")
    await slow
    await assert_erased(cluster)
    assert await client.shared_dict("user").read() == {"city": "Oslo"}


def before_compaction(monkeypatch, work):
    """Await `work()` between the read and the put of the next compaction."""
    write_back, pending = AsyncClient._write_back, [work]

    async def delayed(*arguments):
        if pending:
            await pending.pop()()
        return await write_back(*arguments)

    monkeypatch.setattr(AsyncClient, "_write_back", delayed)


@on_cluster()
async def test_removal_from_a_large_set_does_not_undo_a_concurrent_plain_delete(cluster, client):
    other = await cluster.connect()
    for number in range(20):
        await (items := client.shared_set(f"set{number}")).update(KEPT)
        removing = asyncio.ensure_future(items.discard(1))
        await asyncio.sleep(number * 0.0005)
        await other.delete(f"set{number}")
        await removing
        assert not await items.read()


@on_cluster()
async def test_items_that_a_compaction_stored_after_delete_key_are_erased(
    cluster, client, monkeypatch
):
    await (items := client.shared_set("set")).update([SECRET, 1])
    before_compaction(monkeypatch, (await cluster.connect()).shared_set("set").delete_key)
    await items.discard(1)
    await assert_erased(cluster)
    assert not await items.read()


@on_cluster()
async def test_erasure_keeps_the_expiry_and_concurrent_changes(cluster, client, monkeypatch):
    await client.shared_set("set", ttl_s=1000).update([SECRET, 1])
    before_compaction(monkeypatch, lambda: other.discard(SECRET))
    other = (await cluster.connect()).shared_set("set")
    await client.shared_set("set").discard(1)
    expiry_ms = (await client.get("set")).expiry_ms
    before_compaction(monkeypatch, lambda: other.add(2))
    await assert_erased(cluster)
    assert await other.read() == {2} and (await client.get("set")).expiry_ms == expiry_ms


@on_cluster()
async def test_value_without_removed_items_is_not_rewritten(cluster, client):
    for item in LARGE, 1, 2:
        await client.shared_set("set").add(item)
    assert await snapshot_all(cluster) == {}
    assert len((await client.get("set")).values) == 3


@on_cluster(value_bytes=10_000)
async def test_snapshot_names_a_value_that_is_too_large_to_rewrite(cluster, client):
    items = client.shared_set("set")
    for item in SECRET, LARGE, LARGE.upper():
        await items.add(item)
    await items.discard(SECRET)
    problem = (await snapshot_all(cluster))["n1"]
    assert "in the shared value 'set' (" in problem and "limits.value_bytes" in problem
    await items.discard(LARGE)
    await assert_erased(cluster)


@on_cluster()
async def test_snapshot_names_a_value_with_a_plain_sibling_and_keeps_that(cluster, client):
    await (items := client.shared_set("set")).update([*KEPT, SECRET])
    await items.discard(SECRET)
    await (await cluster.connect()).put("set", b"plain", CONCURRENT)
    assert "in the shared value 'set' (" in (await snapshot_all(cluster))["n1"]
    assert b"plain" in (await client.get("set")).values


@on_cluster()
async def test_snapshot_fails_if_the_time_ends_during_a_compaction(cluster, client, monkeypatch):
    await (items := client.shared_set("set")).update([*KEPT, SECRET])
    await items.discard(SECRET)
    slow_compactions(monkeypatch, 30)
    assert "not all erased yet" in (await snapshot_all(cluster, 20))["n1"]


async def snapshot_beside(cluster, client, monkeypatch, delete):
    """Call `delete` with another client between the read and the write of the compaction."""

    async def write_back(*arguments):
        monkeypatch.undo()
        await delete(other)
        return await AsyncClient._write_back(*arguments)

    other = await cluster.connect()
    await client.shared_set("set").update([*KEPT, SECRET, "gone"])
    await client.shared_set("set").discard("gone")
    with monkeypatch.context() as monkeypatch:
        monkeypatch.setattr(AsyncClient, "_write_back", write_back)
        return await snapshot_all(cluster)


@on_cluster()
async def test_snapshot_does_not_undo_a_concurrent_delete_key(cluster, client, monkeypatch):
    problems = await snapshot_beside(
        cluster, client, monkeypatch, lambda other: other.shared_set("set").delete_key()
    )
    assert problems == {} and not (await client.get("set")).found
    assert files_with(cluster.folder, SECRET.encode()) == []


@on_cluster()
async def test_snapshot_fails_if_it_has_undone_a_plain_delete(cluster, client, monkeypatch):
    problems = await snapshot_beside(cluster, client, monkeypatch, lambda one: one.delete("set"))
    assert "'set'" in str(problems) and "delete it again with `delete_key()`" in str(problems)
