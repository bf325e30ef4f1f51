"""Tests of `delete_prefix`, on both clients and for both kinds of keys."""

import asyncio

import pytest

import dynamo_ray
from dynamo_ray import AsyncClient, AsyncExactKeys, BadRequestError, BatchError, UnavailableError
from dynamo_ray.add_ons.keys import COLUMNS_PREFIX
from dynamo_ray.add_ons.rows import records
from dynamo_ray.client.results import as_degraded
from dynamo_ray.testing import InProcessCluster

pytestmark = pytest.mark.extended


@pytest.fixture
def client(monkeypatch):
    monkeypatch.setattr("dynamo_ray.client.prefix_deletion.BATCH_KEYS", 3)
    with InProcessCluster(), dynamo_ray.connect(timeout_s=30) as client:
        yield client


def tables(client):
    return [key.removeprefix(COLUMNS_PREFIX) for key in client.exact.keys(COLUMNS_PREFIX)]


def add_tables(client, *prefixes):
    client.exact.put_many({COLUMNS_PREFIX + one: b"{}" for one in prefixes})
    client.put_many({one + b"1": b"{}" for one in prefixes})


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("exact", [False, True])
def test_only_matching_keys_of_one_kind_are_deleted(client, exact, is_async):
    def delete(prefix):
        async def lazily():
            async with dynamo_ray.async_client(codec="json") as other:
                return await (other.exact if exact else other).delete_prefix(prefix, timeout_s=30)

        typed = client.with_options(codec="json")  # it can decode none of the values
        space = typed.exact if exact else typed
        return asyncio.run(lazily()) if is_async else space.delete_prefix(prefix)

    keys = [b"a", *(b"a:%d" % n for n in range(7)), b"ab"]
    for space in client, client.exact:
        space.put_many(dict.fromkeys(keys, b"\xff"))
    with pytest.raises(BadRequestError, match="every key"):
        delete("")
    assert [delete("a:"), delete(b"a:")] == [7, 0]
    chosen, other = (client.exact, client) if exact else (client, client.exact)
    assert (list(chosen.keys()), list(other.keys())) == ([b"a", b"ab"], keys)


def test_records_go_only_with_their_whole_tables(client):
    add_tables(client, b"t:", b"t:inner:", b"u:", b"v:")
    client.exact.delete_prefix("v:")
    assert [client.delete_prefix("u:1"), client.delete_prefix("t:")] == [1, 2]
    assert tables(client) == [b"u:", b"v:"]
    assert client.delete_prefix("u:") == 0 and tables(client) == [b"v:"]


@pytest.mark.parametrize("step", ["tables_within", "has_rows"])
def test_record_stays_if_a_job_writes_the_table_meanwhile(client, monkeypatch, step):
    original = getattr(records, step)

    async def then_write(other, prefix):
        result = await original(other, prefix)
        await asyncio.to_thread(add_tables, client, b"t:")
        return result

    add_tables(client, b"t:")
    monkeypatch.setattr(records, step, then_write)
    client.delete_prefix("t:")
    assert tables(client) == [b"t:"]


@pytest.mark.parametrize("kind", [AsyncClient, AsyncExactKeys])
def test_failed_deletes_are_reported_and_can_be_repeated(client, monkeypatch, kind):
    space, original = client if kind is AsyncClient else client.exact, kind.delete_many

    async def failing(self, keys):
        done = await original(self, [key for key in keys if key != b"t:1"])
        if b"t:1" in keys:
            raise BatchError({b"t:1": UnavailableError(2, 1)}, done)
        return done

    space.put_many({f"t:{n}": b"" for n in range(7)})
    with monkeypatch.context() as patch, pytest.raises(BatchError, match="deleted, and 6 were"):
        patch.setattr(kind, "delete_many", failing)
        space.delete_prefix("t:")
    assert space.delete_prefix("t:") == 1


def test_degraded_deletes_are_reported(client, monkeypatch):
    original = AsyncClient.delete_many

    async def degraded(self, keys):
        return {key: as_degraded(one) for key, one in (await original(self, keys)).items()}

    client.put("t:1", b"")
    monkeypatch.setattr(AsyncClient, "delete_many", degraded)
    with pytest.warns(RuntimeWarning, match="took 1 of the deletes"):
        client.delete_prefix("t:")


def test_concurrent_change_brings_no_item_of_a_shared_value_back(client, monkeypatch):
    write_back, other = AsyncClient._write_back, dynamo_ray.connect()

    async def after_the_delete(*arguments):
        assert await asyncio.to_thread(other.delete_prefix, "set:") == 1
        return await write_back(*arguments)

    (items := client.shared_set("set:1")).update(["a", "b"])
    monkeypatch.setattr(AsyncClient, "_write_back", after_the_delete)
    items.discard("a")
    other.close()
    assert not items.read()
