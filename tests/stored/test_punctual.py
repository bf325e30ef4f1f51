"""Tests that the punctual lifetimes of exact keys, new in commit 00fbb137, survive in stored data.

The files in `punctual/` are those of `exact/`, after a Redis client has set the key `late` to
expire in the year 2286, and `soon` to expire after five seconds.
"""

import asyncio
import shutil
from pathlib import Path

import pytest

from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.exact.owner import ExactOwner
from tests.add_ons.redis.harness import Error, RedisCluster
from tests.support.loopback import run_for_real as run


@pytest.mark.extended
def test_stored_redis_ttls_keep_running_while_the_cluster_is_stopped(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(ExactOwner, "on_tick", lambda *_: [])  # as before a node's first tick
    shutil.copytree(Path(__file__).parent / "punctual" / "data", tmp_path / "data")
    stored = create_or_read(tmp_path / "data", "old", StartArguments({}, None, (), ()))
    cluster = RedisCluster(stored.folder)
    cluster.config, cluster.secrets = stored.config, stored.secrets

    async def scenario() -> None:
        async with cluster, asyncio.timeout(60):
            redis = await cluster.redis()
            while isinstance(values := await redis("MGET late soon count"), Error):
                await asyncio.sleep(0.02)
            assert values == [b"v", None, b"42"]
            assert await redis("PEXPIRETIME late") == 9999999999123
            redis.writer.close()

    run(scenario())
