"""A restore that overwrites takes a thread back as a whole, so that it can be continued."""

import os

import pytest

from dynamo_ray.errors import BadRequestError
from dynamo_ray.langgraph import DynamoRaySaver, DynamoRayStore
from tests.admin.sites import Site
from tests.langgraph.harness import contents, leftovers, serving, step, stored_keys
from tests.support.loopback import run

pytestmark = pytest.mark.extended


async def grow(saver, thread_id, steps):
    """Add enough to a thread that it gets new pages and a large value."""
    for number in range(steps):
        await step(saver, thread_id, {"padding": os.urandom(3000).hex()}, number=number)
    await step(saver, thread_id, large=os.urandom(100_000))


@pytest.mark.parametrize("mistake", ["continue", "prune", "delete", "delete and continue"])
def test_thread_overwritten_by_a_restore_matches_the_backup_and_can_be_continued(mistake, tmp_path):
    async def story():
        async with serving(tmp_path) as (cluster, client):
            saver, site = DynamoRaySaver(client), Site(cluster, client)
            await grow(saver, "t", 8)
            await step(saver, "other", number=1)
            saved, keys = await contents(saver), await stored_keys(saver)
            assert any(b"/page/" in key for key in keys) and any(b"/value/" in key for key in keys)
            await site.back_up()
            if "delete" in mistake:
                await saver.adelete_thread("t")
            if mistake == "prune":
                await saver.aprune(["t"])
            if "continue" in mistake:
                await grow(saver, "t", 8)
            await step(saver, "other", number=2)

            with pytest.raises(BadRequestError, match="prefix 'langgraph/head/t/'"):
                await site.restore(overwrite=True, prefix=b"langgraph/data/")
            await site.predicted(overwrite=True, prefix=b"langgraph/head/t")
            assert await contents(saver) == saved and await stored_keys(saver) == keys
            assert len(await contents(saver, "other")) == 2
            await grow(saver, "t", 8)
            continued = await contents(saver)
            assert continued[9:] == saved and not await leftovers(saver)

    run(story())


def test_restore_brings_back_all_chunks_of_an_overwritten_large_item(tmp_path):
    async def story():
        async with serving(tmp_path) as (cluster, client):
            store, site = DynamoRayStore(client), Site(cluster, client)
            good = {"large": os.urandom(1_100_000)}
            await store.aput(("users",), "k", good)
            keys = [key async for key in client.exact.keys("")]
            assert len(keys) > 1
            await site.back_up()
            await store.aput(("users",), "k", {"large": os.urandom(1_100_000)})
            await site.predicted(overwrite=True, prefix=b"langgraph/item/users/")
            assert (await store.aget(("users",), "k")).value == good
            assert [key async for key in client.exact.keys("")] == keys

    run(story())


def test_restore_of_missing_keys_brings_back_deleted_threads_and_items_whole(tmp_path):
    async def story():
        async with serving(tmp_path) as (cluster, client):
            saver, site = DynamoRaySaver(client), Site(cluster, client)
            store, item = DynamoRayStore(client), {"large": os.urandom(1_100_000)}
            for name in "deleted", "headless", "pruned":
                await grow(saver, name, 8)
            await store.aput(("users",), "k", item)
            await site.back_up()
            await saver.aprune(["pruned"])
            expected = {x: await contents(saver, x) for x in ("deleted", "headless", "pruned")}
            keys = [key async for key in client.exact.keys("")]
            await saver.adelete_thread("deleted")
            await store.adelete(("users",), "k")
            await grow(saver, "headless", 8)
            await client.exact.delete("langgraph/head/headless")

            await site.predicted(only_missing=True)
            assert {name: await contents(saver, name) for name in expected} == expected
            assert (await store.aget(("users",), "k")).value == item
            assert [key async for key in client.exact.keys("")] == keys

    run(story())
