"""Tests a backup of exact keys whose gets would need a vote, after all logs were deleted."""

import asyncio
import shutil
from contextlib import suppress

import pytest

from dynamo_ray.core.exact_repair.repairer import Repairer
from dynamo_ray.errors import DynamoError
from tests.admin.exact_backups import back_up, restored
from tests.server.node.test_lost_files import assert_complete, cluster_in, filled
from tests.support.loopback import run, until

LARGE = {f"large{i}": bytes([i]) * 600_000 for i in range(6)}


@pytest.mark.extended
@pytest.mark.parametrize("durability", ["memory", "synced"])
def test_backup_has_the_latest_values_while_clients_keep_trying(tmp_path, monkeypatch, durability):
    async def keep_trying(keys):
        while True:
            with suppress(DynamoError):
                await keys.put("refused", b"v")
            await asyncio.sleep(0.01)

    async def scenario():
        async with cluster_in(tmp_path / "data", 3, durability=durability) as cluster:
            client = await filled(cluster)
            await client.exact.put_many({**LARGE, "changed": b"old", "deleted": b"old"})
            monkeypatch.setattr(Repairer, "on_tick", lambda *_: [])
            await cluster.kill_node("n1")
            await client.exact.put("changed", b"new", ttl_s=1000)
            await client.exact.delete("deleted")
            await cluster.start_node("n1", first_start=False)
            await cluster.settled()
            await until(lambda: not cluster.nodes["n1"].summary()["doubted"])
            await client.exact.put("expired", b"v", ttl_s=1)
            await cluster.kill_node("n2")
            shutil.rmtree(cluster.folder)
            await asyncio.sleep(3)
            trying = asyncio.gather(keep_trying(client), keep_trying(client.exact))
            backup = await back_up(cluster, client, tmp_path / "backups")
            trying.cancel()
            with suppress(asyncio.CancelledError):
                await trying
        async with cluster_in(tmp_path / "new") as new:
            await restored(new, backup)
            wanted = {**LARGE, "changed": b"new", "deleted": None, "expired": None, "refused": None}
            found = await (await assert_complete(new)).exact.get_many(wanted)
            assert [key for key in wanted if found[key].value != wanted[key]] == []
            assert 900 < found["changed"].left_s <= 1000

    run(scenario())
