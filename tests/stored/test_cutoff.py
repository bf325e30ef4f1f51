"""Tests that a cutoff (feature level 9) in stored data keeps a deleted exact key from returning.

In `cutoff/`, the key `deleted` was deleted while n3 was down, and n1 and n2 have removed its
tombstone. n3 still holds its value.
"""

import shutil
from pathlib import Path

import pytest

from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from tests.stored.reading import get_exact_when_available
from tests.support.loopback import Loopback
from tests.support.loopback import run_for_real as run


@pytest.mark.extended
def test_deleted_key_in_golden_data_stays_deleted_although_one_replica_has_its_old_value(
    tmp_path: Path,
) -> None:
    shutil.copytree(Path(__file__).parent / "cutoff" / "data", tmp_path / "data")
    stored = create_or_read(tmp_path / "data", "old", StartArguments({}, None, (), ()))
    cluster = Loopback(stored.folder, nodes=3)
    cluster.config, cluster.secrets = stored.config, stored.secrets

    async def scenario() -> None:
        async with cluster:
            await cluster.kill_node("n1")
            assert b"deleted" in cluster.nodes["n3"].node.exact.registers.maps[0]
            assert b"deleted" not in cluster.nodes["n2"].node.exact.registers.maps[0]
            found = await get_exact_when_available(await cluster.connect(), ["kept", "deleted"])
            assert [one.value for one in found.values()] == [b"value", None]

    run(scenario())
