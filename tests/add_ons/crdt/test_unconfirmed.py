"""Changes of shared values whose put ends early, with no word on whether it was applied."""

import asyncio

import pytest

from dynamo_ray import CONCURRENT, OperationTimeoutError, TooManySiblingsError, UnavailableError
from dynamo_ray.add_ons.crdt.logic import policy
from dynamo_ray.add_ons.crdt.logic.header import compaction_notice
from dynamo_ray.add_ons.crdt.logic.value import Kind
from tests.add_ons.crdt.requests import LARGE, on_cluster
from tests.client.scripted import either_clock, pass_time


def disturb(client, outcomes):
    """Give the client's next puts these outcomes, each a function that gets the real put."""
    outcomes, write = iter(outcomes), client._write

    async def disturbed(*arguments):
        return await next(outcomes, succeeds)(lambda: write(*arguments))

    client._write = disturbed


async def succeeds(put):
    return await put()


async def is_dropped(put):
    raise OperationTimeoutError(2, 0, True)


async def is_applied_silently(put):
    await put()
    await is_dropped(put)


async def is_refused(put):
    raise TooManySiblingsError(1000, 3)


async def is_unavailable(put):
    raise UnavailableError(2, 1)


either_way = pytest.mark.parametrize("unknown", [is_dropped, is_applied_silently])
either_size = pytest.mark.parametrize("other", ["", "x" * 5000], ids=["small", "large"])


@either_way
@either_size
@on_cluster()
async def test_pop_returns_the_value_that_it_has_removed(cluster, client, unknown, other):
    await client.shared_dict("d").update({"a": 1, "other": other})
    disturb(client, [unknown, is_refused, unknown])
    assert await client.shared_dict("d").pop("a") == 1
    assert await client.shared_dict("d").read() == {"other": other}


@either_way
@either_size
@on_cluster()
async def test_assignment_does_not_remove_its_own_value(cluster, client, unknown, other):
    await client.shared_dict("d").update({"a": 1, "other": other})
    disturb(client, [succeeds, unknown])
    await client.shared_dict("d").update({"a": 2})
    assert await client.shared_dict("d").read() == {"a": 2, "other": other}


@pytest.mark.parametrize(("change", "undoing"), [("add", "remove"), ("remove", "add")])
@on_cluster()
async def test_change_that_another_client_has_undone_is_not_made_again(
    cluster, client, change, undoing
):
    other = (await cluster.connect()).shared_set("s")
    await other.update(["eggs", *["milk"] * (change == "remove")])
    before = await other.read()

    async def is_applied_and_undone(put):
        await put()
        await getattr(other, undoing)("milk")
        await is_dropped(put)

    disturb(client, [*[succeeds] * (change == "add"), is_applied_and_undone])
    await getattr(client.shared_set("s"), change)("milk")
    assert await other.read() == before


@either_way
@pytest.mark.parametrize("puts_before", [0, 1])
@on_cluster()
async def test_delete_goes_on(cluster, client, unknown, puts_before):
    await client.shared_set("s").add("milk")
    disturb(client, [*[succeeds] * puts_before, unknown, is_refused])
    await client.shared_set("s").delete_key()
    assert not (await client.get("s")).found


@pytest.mark.parametrize("later", [is_unavailable, is_refused, is_dropped])
@pytest.mark.parametrize("method", ["clear", "delete_key"])
@on_cluster()
async def test_change_that_cannot_go_on_is_reported_as_unknown(cluster, client, method, later):
    await client.shared_set("s").add("milk")
    disturb(client, [is_applied_silently, *[later] * 100])
    with pytest.raises(OperationTimeoutError) as raised:
        await getattr(client.shared_set("s"), method)()
    assert raised.value.maybe_applied and type(raised.value) is OperationTimeoutError


@pytest.mark.parametrize("failure", ["takes the whole time-out", "lacks copies"])
@on_cluster()
async def test_put_that_fails_in_an_outage_is_not_repeated(cluster, client, failure):
    async def fails(put):
        await asyncio.sleep(client.timeout_s * (failure != "lacks copies"))
        raise OperationTimeoutError(2, int(failure == "lacks copies"), True)

    disturb(client, [succeeds, fails])
    with pytest.raises(OperationTimeoutError):
        await client.shared_set("s").add("milk")


def after_reading(client, count, act):
    """Call `act` when the client's next `count` reads have returned."""
    get, left = client.get, iter(range(count - 1, -1, -1))

    async def counted(*arguments, **options):
        found = await get(*arguments, **options)
        if next(left, None) == 0:
            act()
        return found

    client.get = counted


CHANGES = {
    "add": (1, lambda shared: shared.add("eggs")),
    "clear": (0, lambda shared: shared.clear()),
    "delete_key": (0, lambda shared: shared.delete_key()),
}


@either_clock
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize(("paused_s", "goes_on"), [(35, True), (45, False)])
@on_cluster()
async def test_change_is_not_made_again_once_its_removal_may_be_forgotten(
    cluster, client, clock, change, paused_s, goes_on
):
    """No attempt may be valid for longer than 50 s after the first, and each lasts up to 10 s."""
    puts_before, make = CHANGES[change]
    shared = client.shared_set("s")
    await shared.add("milk")

    async def is_dropped_before_a_pause(put):
        after_reading(client, 1, lambda: pass_time(clock, paused_s))
        await is_dropped(put)

    disturb(client, [*[succeeds] * puts_before, is_dropped_before_a_pause])
    if goes_on:
        await make(shared)
    else:
        with pytest.raises(OperationTimeoutError) as raised:
            await make(shared)
        assert raised.value.maybe_applied and type(raised.value) is OperationTimeoutError
    assert (await shared.read() != {"milk"}) == goes_on


@either_clock
@on_cluster()
async def test_addition_does_not_follow_an_old_compaction_that_may_hold_it(
    cluster, client, clock, monkeypatch
):
    monkeypatch.setattr(policy, "COMPACTION_PERIOD", 1)

    async def times_out(put):
        pass_time(clock, 45)
        raise OperationTimeoutError(2, 1, True)

    disturb(client, [succeeds, times_out])
    with pytest.raises(OperationTimeoutError) as raised:
        await client.shared_set("s").add("milk")
    assert raised.value.maybe_applied and not await client.shared_set("s").read()


@either_clock
@on_cluster()
async def test_stored_change_is_not_written_again_by_a_late_renewal(cluster, client, clock):
    shared = client.shared_set("s", ttl_s=3600)
    await shared.add(LARGE)
    await client.put("s", compaction_notice(Kind.SET), CONCURRENT, ttl_s=3600)

    async def succeeds_before_a_pause(put):
        written = await put()
        pass_time(clock, 45)
        return written

    disturb(client, [succeeds, succeeds_before_a_pause])
    with pytest.raises(OperationTimeoutError, match="the change was written"):
        await shared.add("milk")
