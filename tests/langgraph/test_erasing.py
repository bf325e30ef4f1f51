"""Searches the nodes' files for expired threads and items (rule erased-values)."""

import os

import pytest

from dynamo_ray.core.exact.content import MAX_DRIFT
from dynamo_ray.core.settings import Settings
from dynamo_ray.langgraph import DynamoRaySaver, DynamoRayStore
from dynamo_ray.langgraph.threads import thread
from tests.langgraph.harness import contents, on, step, twin
from tests.server.node.erasing import HOUR_S, files_with, pass_hours, snapshot_all
from tests.support.loopback import Loopback, run

pytestmark = pytest.mark.extended

SECRET = b"ada@example.org"
TTL_H = 240


@pytest.fixture
def on_cluster(tmp_path):
    async def main(scenario):
        async with Loopback(tmp_path, 1, 1, Settings(n=1, r=1, w=1, partitions=2)) as cluster:
            await scenario(cluster, await cluster.connect())

    return lambda scenario: run(main(scenario))


def large():
    return SECRET + os.urandom(20_000)


def test_thread_and_item_leave_the_files_within_a_day_of_their_ttl(on_cluster):
    async def scenario(cluster, client):
        saver = DynamoRaySaver(client, ttl_s=TTL_H * HOUR_S)
        await step(saver, "stored", text=large())
        await step(saver, "renewed", text=large())
        await step(saver, "renewed", number=1)
        await DynamoRayStore(client).aput(("u",), "k", {"mail": SECRET.decode()}, ttl=TTL_H * 60)
        await pass_hours(TTL_H - 1, (TTL_H - 1) * HOUR_S)
        assert files_with(cluster.folder, SECRET) and len(await contents(saver, "renewed")) == 2
        await pass_hours(24, HOUR_S)
        assert files_with(cluster.folder, SECRET) == []

    on_cluster(scenario)


def test_deleting_an_expired_thread_lets_a_snapshot_erase_its_parts(on_cluster):
    async def scenario(cluster, client):
        saver = DynamoRaySaver(client, ttl_s=TTL_H * HOUR_S)
        await step(saver, text=large())
        await pass_hours(hours := TTL_H * MAX_DRIFT + 1, hours * HOUR_S)
        assert await saver.aget_tuple(on()) is None and files_with(cluster.folder, SECRET)
        await saver.adelete_thread("t")
        assert await snapshot_all(cluster) == {}
        assert files_with(cluster.folder, SECRET) == []

    on_cluster(scenario)


def test_thread_that_an_older_release_has_renewed_keeps_its_new_parts(on_cluster, monkeypatch):
    async def scenario(cluster, client):
        saver = DynamoRaySaver(client, ttl_s=TTL_H * HOUR_S)
        with monkeypatch.context() as patch:
            patch.setattr(thread, "MOST_EXTRA_S", TTL_H * HOUR_S)
            await step(saver, first=large())
            await step(saver, number=1)
        await step(twin(saver), second=large())
        await pass_hours(24, 24 * HOUR_S)
        await step(twin(saver), number=2)
        await pass_hours(TTL_H - 1, (TTL_H - 1) * HOUR_S)
        assert len(await contents(saver)) == 4

    on_cluster(scenario)
