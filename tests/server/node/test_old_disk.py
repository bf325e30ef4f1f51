"""Tests a node that starts from an old copy of a real directory."""

import asyncio
import shutil
from pathlib import Path

import pytest

from dynamo_ray.core.node.disk_check import Verdict
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.server.node import disk_check
from tests.support.loopback import Loopback, until

TIMES = Times(timeout_s=1.0, timeout_max_s=1.0, linger_s=0.1, grace_s=0.1)


@pytest.mark.extended
def test_old_directory_is_set_aside_and_rebuilt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    verdicts: list[Verdict] = []
    monkeypatch.setattr(disk_check, "restart", verdicts.append)
    folder, copy = tmp_path / "n2", tmp_path / "copy"

    async def run() -> None:
        async with Loopback(tmp_path, 3, 1, Settings(partitions=2, times=TIMES)) as cluster:
            client = await cluster.connect()
            await client.put(b"live", b"value", w=3)
            written = await client.put(b"deleted", b"value", w=3)
            await cluster.nodes["n2"].snapshot()
            await cluster.nodes.pop("n2").close()
            shutil.copytree(folder, copy)
            await cluster.start_all()
            await client.delete(b"deleted", written.context)
            await until(lambda: not any(cluster.states_of(b"deleted").values()))
            await cluster.nodes.pop("n2").close()
            shutil.rmtree(folder)
            copy.rename(folder)

            await cluster.start_node("n2")
            await until(lambda: bool(verdicts))
            await cluster.kill_node("n2")
            node = await cluster.start_node("n2")
            await until(lambda: not node.node.replica.in_doubt)
            assert not any(cluster.states_of(b"deleted").values())
            assert all(cluster.states_of(b"live").values())
            assert any("n2 started from an old copy" in one for one in node.summary()["advice"])
            assert not node.storage.recovery["notes"]
            assert {"log-", "snap"} <= {one.name[:4] for one in (folder / "quarantine").iterdir()}

    asyncio.run(run())
