"""Tests that removed items stay removed when siblings expire, or the key is deleted."""

import asyncio
from itertools import combinations, product

import pytest

from dynamo_ray import DynamoError, ValueTooLargeError
from dynamo_ray.add_ons.crdt.encoding import encode
from dynamo_ray.add_ons.crdt.logic.header import header
from dynamo_ray.add_ons.crdt.logic.value import Kind, Part, Value
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.core.versions.shared_rows import still_needed
from dynamo_ray.core.versions.version import has_value
from tests.add_ons.crdt.requests import LARGE, on_cluster
from tests.support.loopback import until


async def held_up(cluster, call, after_read=False):
    """Run `call` at a new client up to its rewrite. Return a function that lets it finish."""
    client, stopped, go = await cluster.connect(), asyncio.Event(), asyncio.Event()
    get, write_back = client.get, client._write_back

    async def slow_get(*arguments, **options):
        found = await get(*arguments, **options)
        stopped.set()
        await go.wait()
        return found

    async def slow_write_back(*arguments):
        stopped.set()
        await go.wait()
        return await write_back(*arguments)

    async def finish():
        go.set()
        await task

    setattr(client, *(("get", slow_get) if after_read else ("_write_back", slow_write_back)))
    task = asyncio.ensure_future(call(client))
    await stopped.wait()
    return finish


def rewrite(key, ttl_s=None):
    return lambda client: client.shared_set(key, ttl_s=ttl_s).discard("other")


def is_gone(cluster, key):
    return not any(cluster.states_of(key.encode()).values())


@pytest.mark.extended
@on_cluster()
async def test_removal_lasts_as_long_as_a_concurrent_copy_whatever_their_lifetimes(cluster, client):
    cases = {str(one): one for one in product((None, 2), (None, 0.5, 2), (None, 2, 30))}
    rewrites = []
    for key, (first_s, remover_s, other_s) in cases.items():
        await client.shared_set(key, ttl_s=first_s).update(["ada", "eve"])
        rewrites.append(await held_up(cluster, rewrite(key, other_s)))
        await client.shared_set(key, ttl_s=remover_s).discard("eve")
    await asyncio.sleep(1)
    for finish in rewrites:
        await finish()
    for pause_s in (0, 1.5, 25):  # by then, nodes have purged what they can
        await asyncio.sleep(pause_s)
        for key, (_, _, other_s) in cases.items():
            items = await client.shared_set(key).read()
            assert items == {"ada"} if other_s == 30 else items <= {"ada"}, key
    expiring = [key for key, (first_s, _, _) in cases.items() if first_s]
    await until(lambda: all(is_gone(cluster, key) for key in expiring), 200)


@pytest.mark.extended
@on_cluster()
async def test_addition_neither_revives_expired_items_nor_keeps_them_in_memory(cluster, client):
    for key, ttl_s in (("renewed", 100), ("mixed", None)):
        await client.shared_set(key, ttl_s=1).add(LARGE)
        await asyncio.sleep(1.1)
        await client.shared_set(key, ttl_s=ttl_s).add("new")
        assert await client.shared_set(key).read() == {"new"}
    await until(lambda: max(map(len, cluster.states_of(b"mixed").values())) < 1000)


def sibling(seen, *held):
    return encode(Value(Kind.SET, {b"w" * 30: Part((seen,), dict.fromkeys(held, "item"))}))


def test_expired_sibling_stays_only_for_an_item_of_a_sibling_that_stays():
    remover, second, other = sibling((1, 3), 2), sibling((2, 3)), sibling((0, 1))
    assert still_needed([second, other, remover], [sibling((1, 2), 1)]) == {remover, second}
    assert still_needed([remover], [sibling((2, 4), 2, 3)]) == set()


def test_expired_sibling_stays_whichever_of_the_other_siblings_items_it_removes():
    holder = sibling((1, 6), 1, 2, 3, 4, 5)
    for start, end in combinations(range(1, 7), 2):
        ids = range(start, end)
        assert not still_needed([sibling((start, end), *ids)], [holder])
        for gone in ids:
            remover = sibling((start, end), *(one for one in ids if one != gone))
            assert still_needed([remover], [holder]) == {remover}


def test_nodes_read_ids_of_every_size_and_survive_a_truncated_sibling():
    ids = [1 << bits for bits in range(40)]
    whole = sibling((1, 1 << 40), *ids)
    for gone in ids:
        remover = sibling((1, 1 << 40), *(one for one in ids if one != gone))
        assert still_needed([remover], [whole]) and not still_needed([whole], [remover])
    for size in range(len(whole)):
        assert not still_needed([whole[:size]], [header(Kind.SET), sibling((0, 1))])


@on_cluster()
async def test_deleted_items_stay_removed_despite_a_concurrent_rewrite(cluster, client):
    for key, then, left in (
        ("alone", lambda items: items.read(), set()),
        ("twice", lambda items: items.delete_key(), set()),
        ("discarded", lambda items: items.discard("ada"), set()),
        ("again", lambda _: client.shared_set("again", ttl_s=9).add("bob"), {"bob"}),
    ):
        items = client.shared_set(key)
        await items.update(["ada", "eve"])
        finish = await held_up(cluster, rewrite(key))
        await items.delete_key()
        await then(items)
        assert (await client.get(key)).found == bool(left)
        await finish()
        assert await items.read() == left, key


@pytest.mark.extended
@on_cluster()
async def test_delete_waits_for_a_copy_at_a_stopped_node_and_then_leaves_memory(cluster, client):
    items = client.shared_set("set")
    await client.with_options(w=3).shared_set("set").add("eve")
    await cluster.kill_node("n1")
    await cluster.kill_node("n2")
    await rewrite("set")(client.with_options(r=1, w=1))
    await cluster.kill_node("n3")
    await cluster.start_node("n1", first_start=False)
    await cluster.start_node("n2", first_start=False)
    await asyncio.sleep(5)
    await items.delete_key()
    await asyncio.sleep(40)
    await cluster.start_all()
    assert await client.with_options(r=3).shared_set("set").read() == set()
    await client.with_options(r=3, w=3).shared_set("set").delete_key()
    assert not any(map(has_value, cluster.states_of(b"set").values()))  # full nodes take it
    await until(lambda: is_gone(cluster, "set"), 200)


@pytest.mark.extended
@on_cluster()
async def test_many_clients_can_delete_and_discard_at_once(cluster, client):
    await client.shared_set("set").add("eve")
    sets = [(await cluster.connect()).shared_set("set") for _ in range(12)]
    for _ in range(3):
        await asyncio.gather(
            *(x.discard(1) if n % 2 else x.delete_key() for n, x in enumerate(sets))
        )
        assert await sets[0].read() == set()


@on_cluster()
async def test_removal_needs_a_write_quorum_if_one_replica_has_deleted_the_key(cluster, client):
    await client.with_options(w=3).shared_set("set", ttl_s=100).add("eve")
    await cluster.kill_node("n2")
    await cluster.kill_node("n3")
    await client.with_options(r=1, w=1).shared_set("set").delete_key()
    with pytest.raises(DynamoError):
        await client.with_options(r=1, w=3).shared_set("set").discard("eve")


@on_cluster()
async def test_delete_warns_if_it_cannot_record_the_items(cluster, client, monkeypatch):
    await client.shared_set("set").add("eve")
    write = AsyncClient._write

    async def only_deletes(self, row, options):
        if row[1] is not None:
            raise ValueTooLargeError(1, 2)
        return await write(self, row, options)

    monkeypatch.setattr(AsyncClient, "_write", only_deletes)
    with pytest.warns(RuntimeWarning, match="without a record"):
        await client.shared_set("set").delete_key()
    assert not (await client.get("set")).found


@pytest.mark.extended
@on_cluster()
async def test_suspended_client_reads_again_or_warns_if_it_has_already_written(cluster, client):
    items = client.shared_set("set", ttl_s=1)
    await items.add("eve")
    reader = await held_up(cluster, lambda one: one.shared_set("set", ttl_s=99).add("bob"), True)
    writer = await held_up(cluster, rewrite("set", 99))
    await items.discard("eve")
    await asyncio.sleep(30)
    await reader()
    assert await items.read() == {"bob"}
    with pytest.warns(RuntimeWarning, match="removed items may be back"):
        await writer()


@pytest.mark.extended
@on_cluster()
async def test_interrupted_removal_from_a_deleted_set_leaves_no_lasting_key(cluster, client):
    await client.shared_set("k").add("x")
    await client.shared_set("k").delete_key()
    other = await cluster.connect()
    put = other.put

    async def put_and_end(*args, **options):
        await put(*args, **options)
        raise InterruptedError

    other.put = put_and_end
    with pytest.raises(InterruptedError):
        await other.shared_set("k").discard("x")
    await asyncio.sleep(30)
    assert not (await client.get("k")).found
    with pytest.raises(InterruptedError):
        await other.shared_set("k").discard("x")
    await client.shared_set("k").discard("x")
    assert not (await client.get("k")).found
