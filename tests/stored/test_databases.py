"""Tests that a stored backup gives each Redis database its keys back.

In the backup `databases/`, the key `k` of databases 0, 1 and 10 holds the database's number.
"""

from pathlib import Path

import pytest

from tests.add_ons.redis.harness import serving
from tests.admin.sites import Site
from tests.support.loopback import run


@pytest.mark.extended
def test_backup_restores_one_database_or_all(tmp_path: Path) -> None:
    lines = "SELECT 0", "GET k", "SELECT 1", "GET k", "SELECT 10", "GET k"

    async def scenario() -> None:
        async with serving(tmp_path) as cluster:
            site, redis = Site(cluster, await cluster.connect()), await cluster.redis()
            site.where = Path(__file__).parent / "databases"
            await site.restore(prefix=b"dynamo-ray:first-seen:db:1:")
            assert (await redis.pipeline(*lines))[1::2] == [None, b"1", None]
            await site.restore(only_missing=True)
            assert (await redis.pipeline(*lines))[1::2] == [b"0", b"1", b"10"]

    run(scenario())
