"""The requests that shared values make, their limits, and their outcomes, in virtual time."""

import asyncio
from contextlib import suppress

import pytest

from dynamo_ray import CONCURRENT, OperationTimeoutError, UnavailableError, ValueTooLargeError
from dynamo_ray.add_ons.crdt.encoding import decode, encode
from dynamo_ray.add_ons.crdt.logic import policy
from dynamo_ray.add_ons.crdt.logic.compaction import compact
from dynamo_ray.add_ons.crdt.logic.header import compaction_notice
from dynamo_ray.add_ons.crdt.logic.value import Kind
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.results import state_of
from dynamo_ray.process import runtime
from tests.add_ons.crdt.requests import (
    LARGE,
    on_cluster,
    recording,
    slow_compactions,
    twenty_writers,
)


async def size_of(client, key):
    return sum(len(sibling.value) for sibling in (await client.get(key)).siblings)


@on_cluster()
async def test_set_item_removed_during_a_node_outage_stays_removed_after_the_node_returns(
    cluster, phone
):
    laptop = await cluster.connect()
    await phone.shared_set("cart").update(["milk", "eggs"])
    await cluster.kill_node("n2")
    await asyncio.gather(
        phone.shared_set("cart").add("bread"), laptop.shared_set("cart").discard("eggs")
    )
    await cluster.start_all()
    cart = phone.with_options(r=3).shared_set("cart")
    assert sorted([item async for item in cart]) == ["bread", "milk"]
    assert await cart.contains("milk")


@on_cluster()
async def test_adding_to_a_crdt_sends_two_puts_and_a_get(cluster, client):
    client, kinds = recording(client)
    await client.shared_set("set").add("a")
    await client.shared_dict("dict").set("tags").add("a")
    await client.shared_flag("flag").set()
    assert kinds == ["put", "get", "put"] * 3


@on_cluster()
async def test_additions_succeed_without_a_read_quorum(cluster, client):
    await cluster.kill_node("n1")
    await cluster.kill_node("n2")
    for item in range(2 * policy.COMPACTION_PERIOD):
        await client.with_options(w=1).shared_set("set").add(item)
    assert (
        len(await client.with_options(r=1).shared_set("set").read()) == 2 * policy.COMPACTION_PERIOD
    )


@pytest.mark.extended
@on_cluster()
async def test_sibling_count_stays_bounded_for_a_set_that_only_gets_additions(cluster, client):
    for item in range(200):
        await client.shared_set("set").add(item)
        assert len((await client.get("set")).siblings) <= 2 * policy.COMPACTION_PERIOD
    assert await client.shared_set("set").read() == set(range(200))


@on_cluster(siblings=32)
async def test_concurrent_writers_beyond_the_sibling_limit_lose_nothing(cluster, client):
    """Fifty clients once summed to the wrong total in Riak (riak issue 415)."""
    clients = [await cluster.connect() for _ in range(10)]
    await asyncio.gather(*(clients[n % 10].shared_set("set").add(n) for n in range(150)))
    await asyncio.gather(*(clients[n % 10].shared_set("set").discard(n) for n in range(50, 150)))
    assert await client.shared_set("set").read() == set(range(50))


@pytest.mark.extended
@on_cluster()
async def test_twenty_clients_adding_to_a_large_set_never_compact_it_concurrently(
    cluster, client, monkeypatch
):
    await client.shared_set("set").add(LARGE)
    compactions = slow_compactions(
        monkeypatch, 3
    )  # long enough for the others to use up the siblings
    await twenty_writers(cluster, lambda one, n: one.shared_set("set").add(n), 20)
    assert set(compactions) == {1}
    assert await client.shared_set("set").read() == {LARGE, *range(400)}


@pytest.mark.extended
@on_cluster()
async def test_twenty_clients_removing_from_a_large_set_never_compact_it_concurrently(
    cluster, client, monkeypatch
):
    await client.shared_set("set").update([LARGE, *range(160)])
    compactions = slow_compactions(monkeypatch, 0.1)
    await twenty_writers(cluster, lambda one, n: one.shared_set("set").discard(n), 8)
    assert set(compactions) == {1}
    assert await client.shared_set("set").read() == {LARGE}


@pytest.mark.extended
@on_cluster()
async def test_twenty_clients_updating_a_large_dict_never_compact_it_concurrently(
    cluster, client, monkeypatch
):
    await client.shared_dict("dict").update(large=LARGE)
    compactions = slow_compactions(monkeypatch, 0.1)
    await twenty_writers(cluster, lambda one, n: one.shared_dict("dict").update({str(n): n}), 8)
    assert set(compactions) == {1}
    assert len(await client.shared_dict("dict").read()) == 161
    # The notices of the clients that did not compact have left no gaps between the names seen.
    await client.shared_dict("dict", ttl_s=1000).update(compacted=True)
    value = decode((await client.get("dict")).value)
    assert {len(part.seen) for part in value.parts.values()} == {1}


async def expiries_s(client, key):
    """Return the seconds until each large sibling expires."""
    large = policy.large_versions(state_of(await client.get(key, r=3)))
    return [(one.expiry_ms - runtime.wall_ms()) / 1000 for one in large]


@pytest.mark.extended
@on_cluster()
async def test_twenty_concurrent_writers_renew_a_sets_ttl_without_each_rewriting_the_whole_set(
    cluster, client, monkeypatch
):
    await client.shared_set("set", ttl_s=8).update([LARGE, *range(-60, 0)])
    await asyncio.sleep(2)
    compactions = slow_compactions(monkeypatch, 0.1)

    async def change(one, number):
        items, began = one.shared_set("set", ttl_s=8), runtime.monotonic()
        await (items.add(number) if number % 2 else items.remove(-1 - number))
        assert max(await expiries_s(one, "set")) >= 8 - (runtime.monotonic() - began) - 0.002

    await twenty_writers(cluster, change, 3)
    assert set(compactions) == {1} and len(compactions) <= 15
    await asyncio.sleep(7)
    assert await client.shared_set("set").read() == {LARGE, *range(1, 60, 2), *range(-60, 0, 2)}
    await asyncio.sleep(2)
    assert not (await client.get("set")).found


@pytest.mark.extended
@on_cluster()
async def test_concurrent_removals_by_twenty_clients_preserve_the_sets_ttl(
    cluster, client, monkeypatch
):
    await client.shared_set("set", ttl_s=8).update([LARGE, *range(40)])
    expiry_ms = (await client.get("set")).expiry_ms
    compactions = slow_compactions(monkeypatch, 0.1)
    await twenty_writers(cluster, lambda one, n: one.shared_set("set").remove(n), 2)
    assert set(compactions) == {1}
    assert await client.shared_set("set").read() == {LARGE}
    assert {one.expiry_ms for one in state_of(await client.get("set")).versions} == {expiry_ms}


@pytest.mark.extended
@on_cluster()
async def test_set_add_that_renews_the_ttl_and_a_concurrent_clear_both_take_effect(
    cluster, client, monkeypatch
):
    items, other = client.shared_set("set", ttl_s=8), await cluster.connect()
    await items.add(LARGE)
    await asyncio.sleep(4)
    slow_compactions(monkeypatch, 0.5)
    clearing = asyncio.ensure_future(other.shared_set("set").clear())
    await asyncio.sleep(0.2)
    await asyncio.gather(items.add(1), clearing)
    await asyncio.sleep(5)
    assert await items.read() == {1}


@pytest.mark.extended
@on_cluster()
async def test_set_add_with_a_ttl_is_not_stalled_by_a_client_that_died_while_compacting_the_set(
    cluster, client
):
    for ttl_s in (1, 4):
        items = client.shared_set(key := f"set:{ttl_s}", ttl_s=ttl_s)
        await items.add(LARGE)
        await asyncio.sleep(0.8 * ttl_s)
        await client.put(key, compaction_notice(Kind.SET), CONCURRENT, ttl_s=ttl_s)
        began = runtime.monotonic()
        await items.add(1)
        assert runtime.monotonic() - began < 0.2 * ttl_s
        await asyncio.sleep(0.9 * ttl_s)
        assert await items.read() == {LARGE, 1}


@on_cluster()
async def test_set_add_keeps_its_full_ttl_despite_a_concurrent_compaction_with_a_shorter_ttl(
    cluster, client, monkeypatch
):
    items, other = client.shared_set("set", ttl_s=8), await cluster.connect()
    await items.add(LARGE)
    await other.put("set", compaction_notice(Kind.SET), CONCURRENT, ttl_s=8)
    adding = asyncio.ensure_future(items.add(1))
    await asyncio.sleep(0.5)
    found = await other.get("set")
    await other.put(
        "set", encode(compact(Kind.SET, state_of(found), decode)), found.context, ttl_s=5
    )
    await adding
    assert await expiries_s(client, "set") == [pytest.approx(8, abs=0.1)]


@on_cluster()
async def test_set_add_reports_an_unknown_outcome_if_renewing_the_ttl_times_out(cluster, client):
    items = client.shared_set("set", ttl_s=8)
    await items.add(LARGE)
    await client.put("set", compaction_notice(Kind.SET), CONCURRENT, ttl_s=8)
    adding = asyncio.ensure_future(items.add(1))
    await asyncio.sleep(0.5)
    await cluster.kill_node("n1")
    await cluster.kill_node("n2")
    with pytest.raises(OperationTimeoutError) as failure:
        await adding
    assert failure.value.maybe_applied


@pytest.mark.extended
@on_cluster(value_bytes=20_000)
async def test_concurrent_changes_that_together_exceed_the_size_limit_preserve_the_ttl(
    cluster, client
):
    await client.shared_set("set", ttl_s=8).add(LARGE)
    await asyncio.sleep(2)
    added = {LARGE}

    async def change(one, number):
        with suppress(ValueTooLargeError):
            await one.shared_set("set", ttl_s=8).add(item := f"{number:01000}")
            added.add(item)

    await twenty_writers(cluster, change, 1)
    await asyncio.sleep(7)
    assert await client.shared_set("set").read() == added


@pytest.mark.extended
@on_cluster()
async def test_additions_go_on_after_a_client_died_while_compacting(cluster, client):
    await client.shared_set("set").add(LARGE)
    await client.put("set", compaction_notice(Kind.SET), CONCURRENT)
    hasty = client.with_options(timeout_s=2).shared_set("set")
    for number in range(270):
        await hasty.add(number)
    assert await hasty.read() == {LARGE, *range(270)}
    assert len((await client.get("set")).siblings) < policy.COMPACTION_SIBLINGS


@on_cluster()
async def test_changing_a_large_set_writes_only_small_deltas(cluster, client):
    big = client.shared_set("set")
    await big.update(f"item-{n:09}" for n in range(10_000))
    before = await size_of(client, "set")
    await big.add("one more")
    await big.discard("item-000000007")
    assert before < await size_of(client, "set") < before + 200
    items = await big.read()
    assert len(items) == 10_000 and "item-000000007" not in items


@pytest.mark.extended
@on_cluster()
async def test_cleared_set_is_stored_as_one_small_value_without_siblings(cluster, client):
    """A deleted map once left a tombstone as a sibling in Riak (yokozuna issue 423)."""
    cart = client.shared_set("set")
    for item in range(100):
        await cart.update([item, -item - 1])
        await cart.discard(item)
    await cart.clear()
    (value,) = (await client.get("set")).values
    assert len(value) < 200


@on_cluster(value_bytes=2000, siblings=8)
async def test_set_at_the_value_size_limit_refuses_additions_until_items_are_removed(
    cluster, client
):
    big, added = client.shared_set("set"), []
    with pytest.raises(ValueTooLargeError, match="use a key per item"):
        for n in range(20):
            await big.add(item := f"{n:500}")
            added.append(item)
    assert await big.read() == set(added)
    await big.difference_update(added[1:])
    await big.add("fits")
    assert await big.read() == {added[0], "fits"}


@pytest.mark.extended
@on_cluster()
async def test_whole_set_expires_after_its_last_change(cluster, client):
    cart = client.shared_set("cart", ttl_s=10)
    await cart.add("milk")
    await asyncio.sleep(8)
    await cart.add("eggs")
    await asyncio.sleep(8)
    assert await cart.read() == {"milk", "eggs"}
    await client.shared_set("cart").discard("eggs")  # keeps the expiry
    await asyncio.sleep(3)
    assert not (await client.get("cart")).found
    await cart.add("tea")
    assert await cart.read() == {"tea"}


@on_cluster()
async def test_later_dict_assignment_wins_even_if_the_wall_clock_went_back(
    cluster, client, monkeypatch
):
    user = client.shared_dict("user")
    await user.update(city="Paris")
    with monkeypatch.context() as patch:
        patch.setattr("dynamo_ray.add_ons.crdt.async_types.runtime", ClockInThePast)
        await user.update(city="Oslo")
    assert await user.get("city") == "Oslo"


class ClockInThePast:
    @staticmethod
    def wall_ms():
        return 1


@on_cluster()
async def test_set_add_that_times_out_before_the_item_is_sent_is_reported_as_not_applied(
    cluster, client
):
    cluster.hang("n1")
    cluster.hang("n2")
    with pytest.raises(OperationTimeoutError, match="nothing was changed") as caught:
        await client.with_options(timeout_s=0.3).shared_set("set").add("a")
    assert not caught.value.maybe_applied
    cluster.wake("n1")
    cluster.wake("n2")
    await cluster.settled()
    assert await client.with_options(r=3).shared_set("set").read() == set()


@on_cluster()
async def test_set_add_reports_an_unknown_outcome_if_the_put_that_merges_siblings_times_out(
    cluster, client, monkeypatch
):
    async def refuse(*_, **__):
        raise UnavailableError(2, 1)

    async def time_out(*_):
        monkeypatch.setattr(AsyncClient, "_write", refuse)
        raise OperationTimeoutError(2, 1, True)

    monkeypatch.setattr(policy, "COMPACTION_PERIOD", 1)
    monkeypatch.setattr(AsyncClient, "_write_back", time_out)
    with pytest.raises(OperationTimeoutError, match="may have been applied"):
        await client.shared_set("set").add("a")


@on_cluster()
async def test_bool_of_an_async_crdt_handle_raises_type_error(cluster, client):
    with pytest.raises(TypeError, match="await a read"):
        bool(client.shared_flag("flag"))


@on_cluster()
async def test_plain_put_is_refused_on_a_shared_set_that_was_deleted_and_recreated(cluster, client):
    cart = client.shared_set("cart")
    await cart.read()
    await client.delete("cart")
    await cart.add("milk")
    with pytest.raises(TypeError, match="holds a shared set"):
        await client.put("cart", b"plain")


@pytest.mark.extended
@on_cluster(siblings=2 * policy.COMPACTION_SIBLINGS)
async def test_refused_addition_compacts_a_key_that_is_still_nearly_full(
    cluster, client, monkeypatch
):
    monkeypatch.setattr(policy, "COMPACTION_PERIOD", 1 << 30)
    shared, most = client.shared_set("set"), 2 * policy.COMPACTION_SIBLINGS
    await shared.add(LARGE)
    await shared.add(0)
    found = await client.get("set")
    for item in range(1, most - 1):
        await shared.add(item)
    refused = asyncio.ensure_future(shared.add("last"))
    await asyncio.sleep(policy.RETRY_PAUSES_S[0])
    assert not refused.done()
    # A slow compaction ends, and frees one sibling.
    await client.put("set", encode(compact(Kind.SET, state_of(found), decode)), found.context)
    await refused
    assert len((await client.get("set")).values) == 1
    assert await shared.read() == {LARGE, "last", *range(most - 1)}
