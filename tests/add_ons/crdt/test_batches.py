"""Concurrent changes that one client makes to one shared value, in virtual time."""

import asyncio

import pytest

from dynamo_ray import (
    BadRequestError,
    ClosedError,
    OperationTimeoutError,
    UnavailableError,
    ValueTooLargeError,
    WrongTypeError,
)
from dynamo_ray.add_ons.crdt.key import _Change
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.results import state_of
from tests.add_ons.crdt.requests import on_cluster, recording
from tests.support.loopback import rest


def outcomes(*calls):
    return asyncio.gather(*calls, return_exceptions=True)


async def started(*calls):
    tasks = list(map(asyncio.ensure_future, calls))
    await asyncio.sleep(0)
    return tasks


def delay(monkeypatch, method, seconds):
    """Make every `get` or `put` wait before it is sent."""
    original = getattr(AsyncClient, method)

    async def delayed(*args, **options):
        await asyncio.sleep(seconds)
        return await original(*args, **options)

    monkeypatch.setattr(AsyncClient, method, delayed)


@pytest.mark.extended
@on_cluster()
async def test_a_thousand_concurrent_crdt_changes_are_batched_into_a_few_requests(cluster, client):
    traced, kinds = recording(client)
    cart, user, flag = traced.shared_set("s"), traced.shared_dict("d"), traced.shared_flag("f")
    for change, read, expected in (
        (cart.add, cart.read, set(range(1000))),
        (lambda n: cart.discard(n + 1), cart.read, {0}),
        (lambda n: user.update({str(n % 2): n}), user.read, {"0": 998, "1": 999}),
        (lambda n: user.discard(str(n + 1)), user.read, {"0": 998}),
        (lambda n: user.set("0").add(n), user.read, {"0": set(range(1000))}),
        (lambda n: flag.set(), flag.is_set, True),
        (lambda n: flag.clear(), flag.is_set, False),
    ):
        kinds.clear()
        await asyncio.gather(*map(change, range(1000)))
        assert len(kinds) <= 6
        assert await read() == expected
    assert not client._changes._schedules


@on_cluster()
async def test_changes_take_effect_in_the_order_of_their_calls(cluster, client):
    cart, other = client.shared_set("cart"), client.with_options(w=3).shared_set("cart")
    await asyncio.gather(
        *(cart.add("milk"), other.discard("milk")),
        *(cart.add("eggs"), cart.clear(), cart.add("tea")),
        *(cart.discard("tea"), other.add("tea")),
    )
    assert await cart.read() == {"tea"}


@on_cluster()
async def test_each_caller_of_a_batched_change_gets_its_own_result(cluster, client):
    user = client.shared_dict("user")
    await user.update(name="Ada", city="Paris")
    pops = [user.pop(field, None) for field in ("first", "name", "name", "age")]
    found = await asyncio.gather(*pops, user.update(age=36), user.pop("age"), user.pop("city"))
    assert found == [None, "Ada", None, None, None, 36, "Paris"]


@on_cluster(value_bytes=2000)
async def test_invalid_set_item_does_not_fail_the_other_adds_in_its_batch(cluster, client):
    cart = client.shared_set("cart", ttl_s=100)  # every change compacts, and so meets the limit
    await cart.add("a" * 1200)
    found = await outcomes(*map(cart.add, [1, 2, 0.5, "b" * 1200, "c" * 3000, 2**64, 3]))
    errors = [WrongTypeError, ValueTooLargeError, ValueTooLargeError, BadRequestError]
    assert all(map(isinstance, found[2:6], errors, strict=False))
    assert await cart.read() == {"a" * 1200, 1, 2, 3}


@on_cluster()
async def test_set_additions_with_different_quorums_or_ttls_are_not_batched_together(
    cluster, client
):
    await cluster.kill_node("n1")
    cart, careful = client.shared_set("cart"), client.with_options(w=3).shared_set("cart")
    found = await outcomes(cart.add(1), cart.add(2), careful.add(3))
    assert [one is None for one in found] == [True, True, False]
    lasting, brief = client.shared_set("other"), client.shared_set("other", ttl_s=10)
    await asyncio.gather(lasting.add(1), lasting.add(2), brief.add(3))
    assert any(one.expiry_ms for one in state_of(await client.get("other")).versions)


@pytest.mark.extended
@on_cluster()
async def test_set_additions_are_not_delayed_by_slow_removals_of_other_items(
    cluster, client, monkeypatch
):
    delay(monkeypatch, "_lock", 1.5)
    cart = client.shared_set("cart")
    removals = await started(cart.discard("a"), cart.discard("b"))
    await asyncio.gather(cart.add("c"), cart.add("d"))
    assert not any(one.done() for one in removals)
    await asyncio.gather(*removals)


@on_cluster()
async def test_change_that_is_cancelled_while_it_waits_is_not_made(cluster, client):
    cart = client.shared_set("cart")
    tasks = await started(*map(cart.add, range(4)))
    tasks[0].cancel()  # starts the next batch before the other cancelled caller has woken up
    tasks[2].cancel()
    await outcomes(*tasks)
    assert await cart.read() == {1, 3}
    assert not client._changes._schedules


@pytest.mark.extended
@on_cluster()
async def test_combined_write_is_cancelled_only_when_all_its_callers_are_cancelled(
    cluster, client, monkeypatch
):
    delay(monkeypatch, "put", 1)
    for cancelled, expected in ((1, {0, 1, 2}), (2, {0})):
        cart = client.shared_set(f"cart {cancelled}")
        first, *batch = await started(*map(cart.add, range(3)))
        await first
        await asyncio.sleep(0.5)
        for task in batch[:cancelled]:
            task.cancel()
        await asyncio.sleep(5)
        assert await cart.read() == expected
    assert not client._changes._schedules


@on_cluster()
async def test_caller_is_told_if_the_program_cancels_the_task_of_its_batch(
    cluster, client, monkeypatch
):
    delay(monkeypatch, "put", 0.1)
    cart = client.shared_set("cart")
    first, queued = await started(*map(cart.add, range(2)))
    spared = asyncio.all_tasks()
    await first
    for task in asyncio.all_tasks() - spared:
        task.cancel()
    (error,) = await outcomes(queued)
    assert isinstance(error, OperationTimeoutError) and error.maybe_applied
    await cart.add(2)
    assert await cart.read() >= {0, 2}


@pytest.mark.extended
@on_cluster()
async def test_each_change_in_a_batch_has_its_own_timeout_and_maybe_applied_flag(
    cluster, client, monkeypatch
):
    delay(monkeypatch, "put", 1)  # so the first change ends after 2 s, and the batch after 4 s
    carts = [client.with_options(timeout_s=s).shared_set("cart") for s in (9, 1, 3, 9)]
    tasks = await started(*(cart.add(at) for at, cart in enumerate(carts)))
    await asyncio.sleep(1.5)
    assert not tasks[1].exception().maybe_applied
    await asyncio.sleep(2)
    assert tasks[2].exception().maybe_applied
    await tasks[3]
    assert await carts[0].read() == {0, 2, 3}


@on_cluster()
async def test_batch_has_the_longest_timeout_of_its_callers(cluster, client):
    carts = [client.with_options(timeout_s=s).shared_set("cart") for s in (9, 0.3, 9)]
    first, hasty, patient = await started(*(cart.add(at) for at, cart in enumerate(carts)))
    await first
    cluster.hang("n1")
    cluster.hang("n2")
    await asyncio.sleep(0.55)
    cluster.wake("n1")
    cluster.wake("n2")
    assert isinstance(hasty.exception(), OperationTimeoutError)
    await patient


@on_cluster()
async def test_unknown_outcome_of_a_batch_reaches_every_caller(cluster, client, monkeypatch):
    failures = [OperationTimeoutError(2, 1, True) for _ in range(2)]

    async def time_out(*_):
        raise failures.pop() if failures else UnavailableError(2, 1)

    cart = client.shared_set("cart")
    await cart.update(range(3))
    monkeypatch.setattr(AsyncClient, "_write_back", time_out)
    errors = await outcomes(*map(cart.discard, range(3)))
    assert [error.maybe_applied for error in errors] == [True] * 3
    assert len(set(map(id, errors))) == 3


@on_cluster()
async def test_waiting_changes_fail_once_the_client_is_closed(cluster, client):
    tasks = await started(*map(client.shared_set("cart").add, range(3)))
    await client.close()
    assert {type(one) for one in await outcomes(*tasks)} == {ClosedError}


@pytest.mark.extended
@on_cluster()
async def test_queued_crdt_updates_all_fail_after_one_timeout_if_the_coordinator_hangs(
    cluster, client
):
    flag = client.shared_flag("flag")
    await flag.set()
    cluster.hang("c1")
    tasks = await started(*(flag.clear() if at % 2 else flag.set() for at in range(40)))
    _, pending = await asyncio.wait(tasks, timeout=1.5 * client.timeout_s)
    errors = await outcomes(*tasks)
    assert not pending
    assert not any(error.maybe_applied for error in errors[1:])
    assert not client._changes._schedules


@pytest.mark.extended
@on_cluster()
async def test_queued_changes_do_not_time_out_while_earlier_changes_succeed(
    cluster, client, monkeypatch
):
    delay(monkeypatch, "put", 0.5)
    for copy in (lambda: client, lambda: recording(client)[0]):
        flags = [copy().shared_flag("flag") for _ in range(20)]
        await asyncio.gather(
            *(one.clear() if at % 2 else one.set() for at, one in enumerate(flags))
        )


@pytest.mark.extended
@on_cluster()
async def test_queued_set_additions_do_not_time_out_while_the_cluster_answers_other_requests(
    cluster, client, monkeypatch
):
    delay(monkeypatch, "put", 3)
    tasks = await started(*map(client.shared_set("cart").add, range(2)))
    for _ in range(7):
        await client.get("other")
        await asyncio.sleep(1)
    await asyncio.gather(*tasks)


@on_cluster()
async def test_blocked_event_loop_does_not_make_a_queued_set_add_time_out(cluster, client):
    await client.put("warm", b"")
    tasks = await started(*map(client.shared_set("cart").add, range(2)))
    rest(client.timeout_s + 0.2)
    assert (await outcomes(*tasks))[1] is None


@pytest.mark.extended
@on_cluster()
async def test_queued_change_outlasts_an_earlier_ones_wait_for_another_client(
    cluster, client, monkeypatch
):
    attempt = _Change._attempt

    async def after_a_pause(change):
        await change._sleep(1.5 * client.timeout_s)  # as between two looks at a compaction
        return await attempt(change)

    monkeypatch.setattr(_Change, "_attempt", after_a_pause)
    tags = client.shared_set("tags")
    await asyncio.gather(tags.add(1), tags.add(2))
    assert await tags.read() == {1, 2}
