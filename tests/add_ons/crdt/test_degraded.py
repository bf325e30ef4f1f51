"""A handle is `degraded` once a call has relied on a degraded read or write (shared.md)."""

import asyncio
from contextlib import suppress

import pytest

from dynamo_ray import AsyncClient, connect, connect_async
from dynamo_ray.client.rewriting import RewriteReader
from dynamo_ray.testing import InProcessCluster

pytestmark = pytest.mark.extended

# By name: the kind of value, the call, and the method that makes its first read.
REWRITE, GET = (RewriteReader, "read"), (AsyncClient, "get")
CALLS = {
    "in": ("set", lambda one: "tea" in one, GET),
    "discard": ("set", lambda one: one.discard("tea"), REWRITE),
    "remove": ("set", lambda one: one.remove("tea"), REWRITE),
    "clear": ("set", lambda one: one.clear(), REWRITE),
    "toggle": ("set", lambda one: one.symmetric_difference_update(["tea"]), GET),
    "delete_key": ("set", lambda one: one.delete_key(), GET),
    "assign": ("dict", lambda one: one.update(tea=2), REWRITE),
    "pop": ("dict", lambda one: one.pop("tea", None), REWRITE),
    "setdefault": ("dict", lambda one: one.setdefault("tea", 2), GET),
    "clear flag": ("flag", lambda one: one.clear(), REWRITE),
}


@pytest.fixture
def cluster():
    with InProcessCluster() as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with connect() as client:
        yield client


def add(client, kind, item):
    if kind == "flag":
        client.shared_flag("cart").set()
    else:
        getattr(client, f"shared_{kind}")("cart").update({item: 1})


def leave_the_owners(cluster):
    cluster.split()
    cluster.switch_side()


def after(where, event, monkeypatch):
    """Call `event` once, as soon as the method that `where` names has a result."""
    original = getattr(*where)

    async def with_event(*arguments, **options):
        result = await original(*arguments, **options)
        monkeypatch.setattr(*where, original)
        event()
        return result

    monkeypatch.setattr(*where, with_event)


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("name", CALLS)
def test_handle_is_degraded_if_only_its_read_was(cluster, client, monkeypatch, name):
    kind, call, read = CALLS[name]
    add(client.with_options(w=3), kind, "milk")
    cluster.split()
    add(client, kind, "tea")
    cluster.switch_side()
    after(read, cluster.heal, monkeypatch)
    in_split, afterwards = (getattr(client, f"shared_{kind}")("cart") for _ in range(2))
    with suppress(KeyError):
        call(in_split)
    call(afterwards)
    assert (in_split.degraded, afterwards.degraded) == (True, False)
    bool(in_split)
    assert in_split.degraded, "the flag stays set"


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("name", ["discard", "delete_key"])
def test_handle_is_degraded_if_only_its_write_was(cluster, client, monkeypatch, name):
    _, call, read = CALLS[name]
    add(client.with_options(w=3), "set", "tea")
    after(read, lambda: leave_the_owners(cluster), monkeypatch)
    call(cart := client.shared_set("cart"))
    assert cart.degraded


def test_changes_that_share_a_write_share_only_its_flag(cluster):
    async def story():
        async with await connect_async() as client:
            leave_the_owners(cluster)
            carts = [client.shared_set("cart") for _ in range(4)]
            await asyncio.gather(*(one.add(at) for at, one in enumerate(carts)))
            assert all(one.degraded for one in carts)
            cluster.heal()
            fresh = client.shared_set("cart")
            await asyncio.gather(*(one.add("tea") for one in [*carts, fresh]))
            assert not fresh.degraded

    asyncio.run(story())
