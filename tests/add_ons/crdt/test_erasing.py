"""Searches the nodes' files for items that were removed from shared values (rule erased-values)."""

import asyncio

import pytest

from dynamo_ray import CONCURRENT
from dynamo_ray.add_ons.crdt.erasing import without_removed_items
from dynamo_ray.add_ons.crdt.logic.header import header
from dynamo_ray.add_ons.crdt.logic.value import Kind
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.node.erasure_steps import Preparation, Step
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.versions.version import decode, values
from dynamo_ray.storage.errors import AppendFailedError
from tests.add_ons.crdt.model import GET, Call, Copies
from tests.add_ons.crdt.requests import LARGE, on_cluster, slow_compactions, twenty_writers
from tests.server.node.erasing import files_with, pass_hours, snapshot_all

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
async def test_erasure_keeps_the_expiry(cluster, client, monkeypatch):
    await client.shared_set("set", ttl_s=1000).update([SECRET, 1])
    before_compaction(monkeypatch, lambda: other.discard(SECRET))
    other = (await cluster.connect()).shared_set("set")
    await client.shared_set("set").discard(1)
    expiry_ms = (await client.get("set")).expiry_ms
    await assert_erased(cluster)
    assert await other.read() == set() and (await client.get("set")).expiry_ms == expiry_ms


@on_cluster()
async def test_value_without_removed_items_is_not_rewritten(cluster, client):
    for item in LARGE, 1, 2:
        await client.shared_set("set").add(item)
    before = (await client.get("set")).values
    assert await snapshot_all(cluster) == {}
    assert (await client.get("set")).values == before


@on_cluster(value_bytes=10_000)
async def test_value_that_is_too_large_to_compact_is_erased(cluster, client):
    items = client.shared_set("set")
    for item in SECRET, LARGE, LARGE.upper():
        await items.add(item)
    await items.discard(SECRET)
    await assert_erased(cluster)
    assert await items.read() == {LARGE, LARGE.upper()}


@pytest.mark.parametrize("other", [b"plain", header(Kind.SET) + b"\x91damaged"])
@on_cluster()
async def test_sibling_that_is_no_shared_value_is_kept(cluster, client, other):
    await removed_from_large_set(client)
    await (await cluster.connect()).put("set", other, CONCURRENT)
    await assert_erased(cluster)
    assert other in (await client.get("set")).values


async def removed_from_large_set(client):
    await asyncio.sleep(5)  # for the search that follows the nodes' start
    await (items := client.shared_set("set")).update([*KEPT, SECRET])
    await items.discard(SECRET)
    return items


@on_cluster()
async def test_delete_with_a_context_from_before_the_erasure_removes_all(cluster, client):
    await removed_from_large_set(client)
    other = await cluster.connect()
    before = await other.get("set")
    await assert_erased(cluster)
    await other.delete("set", before.context)
    assert not (await other.get("set")).found


@pytest.mark.parametrize("restarts", [False, True])
@on_cluster()
async def test_removed_item_leaves_the_files_within_a_day(cluster, client, restarts):
    await removed_from_large_set(client)
    assert files_with(cluster.folder, SECRET.encode())
    for _ in range(24):
        if restarts:
            await cluster.kill_all()
        await pass_hours(1)
        if restarts:
            await cluster.start_all()
            await asyncio.sleep(3)
    assert files_with(cluster.folder, SECRET.encode()) == []
    await cluster.kill_all()
    await cluster.start_all()
    assert await (await cluster.connect()).shared_set("set").read() == KEPT


@on_cluster()
async def test_command_erases_at_owners_that_are_not_sent_the_edit(cluster, client, monkeypatch):
    monkeypatch.setattr(Replica, "correct_others", lambda *_: None)
    await removed_from_large_set(client)
    await assert_erased(cluster)


def states_of(cluster, key=b"set"):
    maps = (one.node.replica.maps for one in cluster.nodes.values())
    return [states[key] for of_node in maps for states in of_node if key in states]


def leader_of(cluster, key=b"set"):
    ring = cluster.nodes["n1"].ring
    first = ring.owners(partition_of(key, ring.partitions))[0]
    return next(one for one in cluster.nodes.values() if one.me == first)


@on_cluster()
async def test_only_the_first_owner_erases_and_the_others_follow_at_once(cluster, client):
    await removed_from_large_set(client)
    for node in set(cluster.nodes.values()) - {leader_of(cluster)}:
        assert "problem" not in await node.erasure.run(Step.SHARED, 10)
    assert all(SECRET.encode() in state for state in states_of(cluster))
    assert "problem" not in await leader_of(cluster).erasure.run(Step.SHARED, 10)
    await asyncio.sleep(2)
    first, *others = states_of(cluster)
    assert others == [first, first] and SECRET.encode() not in first


@on_cluster()
async def test_erasure_is_repeated_if_a_failed_append_undoes_it(cluster, client, monkeypatch):
    await removed_from_large_set(client)
    await asyncio.sleep(1)
    node = leader_of(cluster)

    def fail_once(*_):
        monkeypatch.undo()
        raise AppendFailedError(True, "No space left on device")

    monkeypatch.setattr(node.storage.store, "append_columns", fail_once)
    assert "problem" not in await node.erasure.run(Step.SHARED, 30)
    assert node.storage.store.append_columns is not fail_once
    assert any(SECRET.encode() not in state for state in states_of(cluster))


@on_cluster()
async def test_search_repeats_a_key_that_an_older_search_has_edited_meanwhile(cluster, client):
    items = await removed_from_large_set(client)
    await items.add(LARGE.upper() * 8)  # which makes each step a slice of its own
    node = leader_of(cluster)

    def begun():
        work = Preparation(node.node, Step.SHARED, 0, 0, without_removed_items)
        assert work.advance(0, frozenset()) == ""
        return work

    older = begun()
    await items.discard(1)
    for work in older, begun():
        while work.advance(0, frozenset()) is not None:
            node.perform(work.take_effects())
            await asyncio.sleep(0.1)
    (state,) = (one[b"set"] for one in node.node.replica.maps if b"set" in one)
    assert not any(without_removed_items(values(decode(state))))


def large_set_with_erased_item(copies):
    """Give all nodes a large set, and remove an item from it at node 0 alone, which erases it."""
    copies.run(copies.set.update([*KEPT, SECRET]))
    copies.converge()
    copies.run(copies.set.discard(SECRET))
    assert copies.erase(0)


@pytest.mark.parametrize("is_added_again", [False, True])
def test_repeated_removal_does_not_rely_on_one_node_that_has_erased_the_item(is_added_again):
    large_set_with_erased_item(copies := Copies())
    if is_added_again:
        copies.run(copies.set.add(SECRET))
    call = Call(copies.set.discard(SECRET))
    while call.request is not None:
        request = call.request
        if request is GET:
            call.answer(copies.get(0, 1))
        else:
            call.answer(copies.mint(request, 1)[0])
    assert copies.shows(1, 2) == KEPT  # without node 0


def test_removal_after_a_pruning_is_not_forgotten_because_its_item_was_erased():
    copies = Copies()
    copies.run(copies.set.add(SECRET), node=1)
    copies.converge()
    copies.run(copies.set.update(KEPT))
    copies.run(copies.set.discard("absent"))  # which compacts
    copies.prune()
    copies.run(copies.set.discard(SECRET))
    assert copies.erase(0)
    copies.run(copies.set.difference_update(range(90)), node=2)  # a compaction with the item
    copies.run(copies.set.difference_update(range(90)))
    assert SECRET not in copies.shows(0, 2)


@pytest.mark.parametrize("is_idle", [True, False])
def test_erased_value_still_drops_the_records_of_old_writers(is_idle):
    copies = Copies()
    copies.run(copies.set.update([LARGE, *range(20), "item 0"]))
    for number in range(1, 31):
        copies.restart(0)
        copies.run(copies.set.add(f"item {number}"))
        copies.run(copies.set.discard("absent"))  # which compacts after an erasure
        copies.run(copies.set.discard(f"item {number - 1}"))
        assert copies.erase(0)
        copies.converge()
        if is_idle:
            copies.prune()
        for _ in range(3):
            copies.sweep()
            copies.now_ms += 40_000
    assert len(copies.value(0).parts) < 15
