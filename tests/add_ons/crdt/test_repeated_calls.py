"""Calls that follow an interrupted call of a shared value, in virtual time."""

import pytest

from dynamo_ray import CONCURRENT, DynamoError, TooManySiblingsError, ValueTooLargeError
from dynamo_ray.add_ons.crdt.logic import policy
from dynamo_ray.add_ons.crdt.logic.header import header
from dynamo_ray.add_ons.crdt.logic.value import Kind
from tests.add_ons.crdt.model import GET, Call
from tests.add_ons.crdt.requests import LARGE, on_cluster, slow_compactions, twenty_writers


@on_cluster()
async def test_removing_a_set_item_needs_a_write_quorum_even_if_one_replica_has_already_removed_it(
    cluster, client
):
    await client.with_options(w=3).shared_set("cart").add("milk")
    await cluster.kill_node("n2")
    await cluster.kill_node("n3")
    # This leaves the same state as a removal that timed out after it had reached one node.
    await client.with_options(r=1, w=1).shared_set("cart").discard("milk")
    with pytest.raises(DynamoError):
        await client.with_options(r=1, w=3).shared_set("cart").discard("milk")


def test_repeated_set_removal_takes_effect_even_on_replicas_that_missed_the_first(
    copies, either_way
):
    copies.run(copies.set.update(["milk", "eggs"]))
    copies.converge()
    copies.run(copies.set.discard("milk"), 0)
    again = Call(copies.set.discard("milk"))
    copies.step(again, 0)
    copies.finish(again, 1)
    assert copies.shows(1, 2) == {"eggs"}


def test_removing_an_already_removed_set_item_raises_key_error(copies, either_way):
    copies.run(copies.set.update(["milk", "eggs"]))
    copies.run(copies.set.remove("milk"))
    with pytest.raises(KeyError):
        copies.run(copies.set.remove("milk"))


@pytest.mark.parametrize("items", [{7}, {7, 8}])
def test_repeated_removal_from_a_large_set_is_written_although_the_first_was_compacted(
    copies, items
):
    copies.run(copies.set.update(range(5000)))
    copies.converge()
    copies.run(copies.set.discard(7), 0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(policy, "SMALL_BYTES", 1 << 30)
        copies.run(copies.set.discard("absent"), 0)
    again = Call(copies.set.difference_update(items))
    while again.request is GET or (again.request and again.request.is_notice):
        copies.step(again, 0)
    copies.finish(again, 1)
    assert copies.shows(1, 2) == set(range(5000)) - items


def test_discard_of_an_absent_item_writes_nothing_to_a_large_set(copies):
    copies.run(copies.set.update(range(5000)))
    before = copies.states[0]
    copies.run(copies.set.discard("absent"))
    assert copies.states[0] == before


@pytest.mark.extended
@on_cluster()
async def test_removals_of_absent_items_share_one_rewrite(cluster, client, monkeypatch):
    await client.shared_set("set").add("eve")
    await client.shared_set("set").discard("eve")
    await client.shared_set("set").add(LARGE)
    compactions = slow_compactions(monkeypatch, 0.1)
    await twenty_writers(cluster, lambda one, n: one.shared_set("set").discard(n), 2)
    assert compactions == [1]
    await client.with_options(w=3).shared_set("set").discard("eve")
    assert compactions == [1, 1]


def test_discard_of_an_absent_item_succeeds_even_if_the_set_is_too_large_to_rewrite(copies):
    copies.run(copies.set.add("milk"))
    copies.run(copies.set.discard("absent"))
    call = Call(copies.set.discard("absent"))
    copies.step(call, 0)
    assert call.request.is_compaction
    with pytest.warns(RuntimeWarning, match="too large to rewrite"):
        call.answer(ValueTooLargeError(10, 20))
    assert call.request is None


@on_cluster(value_bytes=1000, sibling_bytes=1000)
async def test_set_add_succeeds_even_if_sibling_metadata_has_filled_the_key_to_its_size_limit(
    cluster, client
):
    """The limit also counts the clock, the headers and hidden duplicates, which no read shows."""
    with pytest.raises(TooManySiblingsError):
        for _ in range(100):
            await client.put("cart", header(Kind.SET), CONCURRENT)
    await client.shared_set("cart").add("milk")
    assert await client.shared_set("cart").read() == {"milk"}
