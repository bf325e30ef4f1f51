"""Changes of shared values whose put ends early, with no word on whether it was applied."""

import asyncio

import pytest

from dynamo_ray import OperationTimeoutError, TooManySiblingsError, UnavailableError
from tests.add_ons.crdt.requests import on_cluster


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
