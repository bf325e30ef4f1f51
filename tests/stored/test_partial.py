"""Tests that a partial backup (manifest format 2) is restored. Never regenerate it."""

from pathlib import Path

from dynamo_ray.admin.backup import listing
from tests.admin.backups import SMALL, restored
from tests.support.loopback import Loopback, run

FIXTURES = Path(__file__).parent / "partial"


def test_partial_backup_is_restored_and_says_what_it_may_lack(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SMALL) as cluster:
            done = await restored(cluster, next(FIXTURES.glob("*Z")))
            assert "may lack writes and deletes that only n1, n4 had" in done.advice()
            client = await cluster.connect()
            assert (await client.get("k")).value == (await client.exact.get("k")).value == b"v"

    assert [one.state for one in listing(str(FIXTURES))] == ["partial"]
    run(scenario())
