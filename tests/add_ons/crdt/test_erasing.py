"""Searches the nodes' files for items that were removed from shared values (rule erased-values)."""

import asyncio

import pytest

from dynamo_ray import CONCURRENT, OperationTimeoutError
from dynamo_ray.add_ons.crdt.logic.header import compaction_notice
from dynamo_ray.add_ons.crdt.logic.value import Kind
from dynamo_ray.core.settings import Settings
from tests.add_ons.crdt.requests import LARGE, on_cluster, slow_compactions, twenty_writers
from tests.server.node.erasing import files_with, pass_hours, snapshot_all
from tests.support.loopback import Loopback, run

pytestmark = pytest.mark.extended

SECRET = "ada@example.org"
KEPT = {LARGE, *range(100)}


async def assert_erased(cluster):
    assert files_with(cluster.folder, SECRET.encode())
    assert await snapshot_all(cluster) == {}
    assert files_with(cluster.folder, SECRET.encode()) == []


def test_removed_item_leaves_the_files_within_a_day(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, 3, 1, Settings(partitions=2)) as cluster:
            items = (await cluster.connect()).shared_set("set")
            await items.update([*KEPT, SECRET])
            await items.discard(SECRET)
            await pass_hours(24, 3600)
            assert files_with(tmp_path, SECRET.encode()) == []
            assert await items.read() == KEPT

    run(scenario())


@on_cluster()
async def test_every_kind_of_removal_is_erased(cluster, client):
    for name in "discard", "remove":
        await client.shared_set(name).update([*KEPT, SECRET])
        await getattr(client.shared_set(name), name)(SECRET)
    users = [client.shared_dict(f"user:{number}") for number in range(4)]
    for user in users:
        await user.update({"large": LARGE, "other": 1, "more": 2})
    await users[0].update(mail=SECRET)
    await users[0].update(mail="new")
    assert await users[0].pop("mail") == "new"
    for user in users[1:]:
        await user.set("mails").update([SECRET, "kept"])
    await users[1].set("mails").discard(SECRET)
    await users[2].update(mails={"kept"})
    await asyncio.gather(users[3].update(a=1), users[3].update(b=2), users[3].pop("mails"))
    await assert_erased(cluster)


@pytest.mark.parametrize("ttl_s", [None, 1000])
@pytest.mark.parametrize("kept", [KEPT, {1}], ids=["large", "small"])
@on_cluster()
async def test_concurrent_removals_are_all_erased(cluster, client, monkeypatch, kept, ttl_s):
    items = client.shared_set("set", ttl_s=ttl_s)
    await items.update([*kept, *(f"{SECRET}{n}" for n in range(40))])
    compactions = slow_compactions(monkeypatch, 0.1)
    await twenty_writers(cluster, lambda one, n: one.shared_set("set").remove(f"{SECRET}{n}"), 2)
    assert LARGE not in kept or (set(compactions) == {1} and len(compactions) <= 10)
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


@pytest.mark.parametrize("timeout_s", [None, 2])
@on_cluster()
async def test_removal_is_erased_although_a_client_died_while_compacting(
    cluster, client, timeout_s
):
    await client.shared_set("set").update([*KEPT, SECRET])
    await client.put("set", compaction_notice(Kind.SET), CONCURRENT)
    await client.with_options(timeout_s=timeout_s).shared_set("set").discard(SECRET)
    await assert_erased(cluster)


@on_cluster()
async def test_removal_fails_if_it_cannot_erase_and_its_repetition_erases(cluster, client):
    await (items := client.shared_set("set")).update([*KEPT, SECRET])
    await client.put("set", compaction_notice(Kind.SET), CONCURRENT)
    removing = asyncio.ensure_future(items.discard(SECRET))
    await asyncio.sleep(0.5)
    await cluster.kill_node("n1")
    await cluster.kill_node("n2")
    with pytest.raises(OperationTimeoutError, match="may still be on the disks") as failure:
        await removing
    assert failure.value.maybe_applied
    await cluster.start_all()
    assert await items.read() == KEPT
    await items.discard(SECRET)
    await assert_erased(cluster)


@on_cluster(value_bytes=10_000)
async def test_removal_warns_if_the_value_is_too_large_to_rewrite(cluster, client):
    items = client.shared_set("set")
    for item in SECRET, LARGE, LARGE.upper():
        await items.add(item)
    with pytest.warns(RuntimeWarning, match="stay on the disks"):
        await items.discard(SECRET)
    await items.discard(LARGE)
    await assert_erased(cluster)
