"""Objects of several keys are saved whole, whenever a program changes them during a backup."""

import os
from itertools import count

import pytest

from dynamo_ray.admin import backup_exact
from dynamo_ray.admin.backup_exact import ExactScan
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import BackupError
from dynamo_ray.langgraph import DynamoRaySaver, DynamoRayStore
from tests.admin.sites import Site
from tests.langgraph.harness import ONE_NODE, contents, leftovers, on, serving, step
from tests.support.loopback import run

pytestmark = pytest.mark.extended
SHAPE = ONE_NODE | {"settings": Settings(n=1, r=1, w=1, partitions=2)}


async def grow(client):
    """Give a thread new pages and a large value, in one checkpoint."""
    await step(DynamoRaySaver(client), metadata={"padding": os.urandom(3900).hex()}, big=large())


def large(size=20_000):
    return os.urandom(size)


async def grow_pages(client):
    for _ in range(4):
        await grow(client)


async def prune(client):
    await DynamoRaySaver(client).aprune(["t"])


async def begin_again(client):
    await DynamoRaySaver(client).adelete_thread("t")
    await grow_pages(client)


async def check_thread(client):
    saver = DynamoRaySaver(client)
    saved = await contents(saver)
    assert not await leftovers(saver)
    await grow_pages(client)
    assert (await contents(saver))[4:] == saved and await saver.aget_tuple(on())
    return len(saved)


async def put_item(client):
    await DynamoRayStore(client).aput(("users",), "k", {"big": large(1_100_000)})


async def check_item(client):
    return len((await DynamoRayStore(client).aget(("users",), "k")).value["big"])


async def claim(client):
    for key in "a", "b", "c":
        await client.exact.first_seen([key, os.urandom(4).hex()])


async def forget(client):
    await client.exact.forget_seen()
    await claim(client)


async def check_set(client):
    """A set with a gap would warn, which fails the test."""
    return await client.exact.first_seen(["a", "b", "c", "d"])


STORIES = {
    "a thread grows": (grow_pages, grow_pages, check_thread, {4, 8}),
    "a thread is pruned": (grow_pages, prune, check_thread, {4, 1}),
    "a thread begins again": (grow_pages, begin_again, check_thread, {0, 4}),
    "an item is replaced": (put_item, put_item, check_item, {1_100_000}),
    "a set grows": (claim, claim, check_set, [[False, False, False, True]]),
    "a set is forgotten": (claim, forget, check_set, [[False, False, False, True]]),
}


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize("name", STORIES)
def test_object_is_whole_wherever_a_change_falls_between_the_reads(name, tmp_path, monkeypatch):
    create, change, check, expected = STORIES[name]

    async def story(moment):
        reads = count()

        def after_a_change(read):
            async def changed(*arguments):
                if next(reads) == moment:
                    await change(client)
                return await read(*arguments)

            return changed

        async with serving(tmp_path / f"old{moment}", SHAPE) as (cluster, client):
            await create(client)
            with monkeypatch.context() as patch:
                for read in "list_partition", "_listed", "_read":
                    patch.setattr(ExactScan, read, after_a_change(getattr(ExactScan, read)))
                await (old := Site(cluster, client)).back_up()
        async with serving(tmp_path / f"new{moment}", SHAPE) as (cluster, client):
            (new := Site(cluster, client)).where = old.where
            prefix = b"dynamo-ray:first-seen:id:" if "set" in name else b"langgraph/"
            await new.restore(prefix=prefix if moment % 2 else b"")
            assert await check(client) in expected, moment
        return next(reads)

    moment = 0
    while run(story(moment)) > moment:
        moment += 1
    assert moment > 4


def test_backup_fails_if_an_object_is_rewritten_during_every_attempt(tmp_path, monkeypatch):
    async def story():
        async def after_a_change(scan, keys, spooled=ExactScan._spooled):
            await put_item(client)
            return await spooled(scan, keys)

        async with serving(tmp_path, SHAPE) as (cluster, client):
            await put_item(client)
            monkeypatch.setattr(backup_exact, "ATTEMPTS", 2)
            monkeypatch.setattr(ExactScan, "_spooled", after_a_change)
            with pytest.raises(BackupError, match="was rewritten"):
                await Site(cluster, client).back_up()

    run(story())


@pytest.mark.parametrize("prefix", ["langgraph", "own"])
def test_parts_of_a_thread_that_is_gone_are_left_out_but_not_other_programs_keys(tmp_path, prefix):
    async def story():
        async with serving(tmp_path / "old", SHAPE) as (cluster, client):
            for _ in range(4):
                padding = {"padding": os.urandom(3900).hex()}
                await step(DynamoRaySaver(client, prefix=prefix), metadata=padding, big=large())
            await DynamoRayStore(client, prefix=prefix).aput(("a",), "k", {})
            await client.exact.delete(f"{prefix}/head/t")  # as when it expires, before its parts
            await step(DynamoRaySaver(client, prefix="live"))
            await client.exact.put_many(dict.fromkeys(others, b"mine"))
            await (old := Site(cluster, client)).back_up()
        async with serving(tmp_path / "new", SHAPE) as (cluster, client):
            (new := Site(cluster, client)).where = old.where
            await new.restore()
            roots = [b"live/head/t", f"{prefix}/item/a/!k".encode()]
            assert [key async for key in client.exact.keys("")] == sorted(others + roots)

    area = b"0" * 20
    others = [b"git/head/main", b"git/item/!x", b"ml/data/run/%b/renewed" % area]
    others += [b"%b/data/t/%b/page/1" % (x, area) for x in (b"docs", b"live", b"langgraph")]
    others += [b"git/data/main/%b/page/1" % area, b"p2p/piece/%b/1/%b/0" % (b"0" * 64, area)]
    run(story())
