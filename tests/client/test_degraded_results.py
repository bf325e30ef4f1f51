"""A result that relies on a degraded read says so (guide.md, "Consistency during failures").

In each test, a split ends between a call's read and its write, so that only the read is degraded.
"""

import asyncio

import pytest

from dynamo_ray import AsyncClient, BatchError, UnavailableError, connect, connect_async
from dynamo_ray.testing import InProcessCluster

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster():
    with InProcessCluster() as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with connect() as client:
        yield client


def hide(cluster, write):
    """Call `write` on one side of a split, and move the clients to the other."""
    cluster.split()
    write()
    cluster.switch_side()


def heal_after(method, cluster, monkeypatch):
    """End the split as soon as a call of AsyncClient's `method` has its result."""
    original = getattr(AsyncClient, method)

    async def healing(*arguments, **options):
        result = await original(*arguments, **options)
        monkeypatch.setattr(AsyncClient, method, original)  # `heal` reads too
        cluster.heal()
        return result

    monkeypatch.setattr(AsyncClient, method, healing)


def blocking_update(*arguments):
    with connect() as client:
        return client.update(*arguments)


def async_update(*arguments):
    async def update():
        async with await connect_async() as client:
            return await client.update(*arguments)

    return asyncio.run(update())


@pytest.mark.parametrize("update", [blocking_update, async_update])
@pytest.mark.parametrize(
    ("old", "ttl_s", "new"),
    [
        pytest.param(None, None, b"bread", id="creates"),
        pytest.param(b"milk", None, b"bread", id="replaces"),
        pytest.param(b"milk", 60, b"bread", id="keeps the expiry"),
        pytest.param(b"milk", None, b"milk", id="changes nothing"),
        pytest.param(b"milk", None, None, id="deletes"),
    ],
)
def test_update_is_degraded_if_its_read_was(cluster, client, update, old, ttl_s, new):
    def change(value):
        assert value == old, "the read has missed the tea"
        cluster.heal()
        return new

    if old is not None:
        client.put("cart", old, ttl_s=ttl_s, w=3)
    hide(cluster, lambda: client.put("cart", b"tea"))
    assert update("cart", change).degraded
    assert b"tea" in client.get("cart").values
    assert not update("other", lambda _: new).degraded


PLAIN_WRITES = {
    "put": lambda client, **options: client.put("cart", b"plain", **options),
    "delete": lambda client, **options: client.delete("cart", **options),
    "put_many": lambda client, **options: client.put_many({"cart": b"plain"}, **options)["cart"],
    "delete_many": lambda client, **options: client.delete_many(["cart"], **options)["cart"],
}


@pytest.fixture
def hidden_set(cluster, client):
    """A shared set that the client has used, in a key that is deleted on the client's side."""
    client.delete("cart", w=3)
    hide(cluster, lambda: client.shared_set("cart").add("tea"))


@pytest.mark.usefixtures("hidden_set")
@pytest.mark.parametrize("name", PLAIN_WRITES)
def test_plain_write_is_degraded_if_its_check_for_a_shared_value_was(
    cluster, client, monkeypatch, name
):
    heal_after("get", cluster, monkeypatch)
    assert PLAIN_WRITES[name](client).degraded
    assert not PLAIN_WRITES[name](client).degraded


@pytest.mark.usefixtures("hidden_set")
def test_batch_is_degraded_only_in_the_keys_whose_check_was(cluster, client, monkeypatch):
    heal_after("get", cluster, monkeypatch)
    with pytest.raises(BatchError) as failed:
        client.put_many({"before": b"", "x" * 2000: b"", "cart": b"", "after": b""})
    flags = {key: one.degraded for key, one in failed.value.results.items()}
    assert flags == {"before": False, "cart": True, "after": False}


@pytest.mark.usefixtures("hidden_set")
def test_strict_write_fails_rather_than_rely_on_a_degraded_check(cluster, client, monkeypatch):
    heal_after("get", cluster, monkeypatch)
    with pytest.raises(UnavailableError):
        client.put("cart", b"plain", strict=True)


@pytest.mark.usefixtures("hidden_set")
def test_degraded_check_leaves_a_shared_value_guarded(cluster, client):
    client.delete("cart")
    cluster.heal()
    with pytest.raises(TypeError, match="shared"):
        client.delete("cart")
    assert client.shared_set("cart") == {"tea"}


def test_scan_omits_no_listed_key_silently(cluster, client, monkeypatch):
    """A key that exists throughout is yielded, or the scan says that keys may be missing."""
    listed = AsyncClient._more_keys

    async def list_before_the_split(*arguments):
        cluster.switch_side()
        keys = await listed(*arguments)
        cluster.switch_side()
        return keys

    client.delete("row:1", w=3)
    client.put("row:2", b"old", w=3)
    hide(cluster, lambda: client.put("row:1", b"new"))
    with monkeypatch.context() as patch:
        patch.setattr(AsyncClient, "_more_keys", list_before_the_split)
        whole, partial = client.scan("row:"), client.scan("row:", partial=True)
        with pytest.raises(UnavailableError, match="may be missing"):
            next(whole)
        assert [(key, one.degraded) for key, one in partial] == [(b"row:2", True)]
        assert partial.degraded
    cluster.heal()
    assert [key for key, _ in whole] == [b"row:1", b"row:2"], "the iterator resumes"
    assert not whole.degraded
