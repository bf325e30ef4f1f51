"""Tests that a backup which release 0.7 made with --no-exact is restored. Never regenerate it."""

from pathlib import Path

from tests.admin.backups import SMALL, restored
from tests.support.loopback import Loopback, run

FIXTURES = Path(__file__).parent / "no_exact"


def test_restore_warns_if_the_backup_skipped_linearizable_keys(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SMALL) as cluster:
            done = await restored(cluster, next(FIXTURES.glob("*Z")))
            assert "made without exact keys" in done.advice()
            assert (await (await cluster.connect()).get("k")).value == b"v"

    run(scenario())
