"""Tests that a copy opens after it became a cluster of its own, with a longer id."""

import shutil
from pathlib import Path

from dynamo_ray.cluster.directory import read_stored
from tests.support.loopback import Loopback, run


def test_stored_copy_serves_the_data_of_its_original(tmp_path: Path) -> None:
    stored = read_stored(shutil.copytree(Path(__file__).parent / "copied", tmp_path / "data"))
    assert stored and stored.started_in == "/var/lib/dynamo_ray/rehearsal"
    assert len(stored.config.cluster_id) == 24

    async def main() -> None:
        cluster = Loopback(stored.folder, 1, 1)
        cluster.config, cluster.secrets = stored.config, stored.secrets
        async with cluster:
            assert (await (await cluster.connect()).get("price")).value == b"10"

    run(main())
