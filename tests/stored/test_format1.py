"""Tests that the first release's data directories, backups, dumps and contexts are still usable.

That release (commit 6de7724) wrote the files in `format1/`, with three nodes that were stopped
gracefully. One node has a snapshot. The files are never regenerated.
"""

import json
import shutil
from pathlib import Path

import pytest

from dynamo_ray.admin.backup import opened, verify
from dynamo_ray.admin.restore import ClusterInternals, restore
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.cluster.directory import StoredCluster
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from tests.cli.conftest import Command, at_home, dr, known_as  # noqa: F401 (fixtures)
from tests.support.loopback import Loopback, Threaded
from tests.support.loopback import run_for_real as run

pytestmark = pytest.mark.extended

FIXTURES = Path(__file__).parent / "format1"
NEW = {f"key-{i}": b"new %d" % i for i in range(1, 10)}
EXPECTED = {**NEW, **{f"key-{i}": b"value %d" % i for i in range(10, 40)}, "later": b"expires"}
ODD = b"\xff\x00"


@pytest.fixture
def old(tmp_path: Path) -> StoredCluster:
    shutil.copytree(FIXTURES / "data", tmp_path / "data")
    stored = create_or_read(tmp_path / "data", "old", StartArguments({}, None, (), ()))
    assert not stored.is_new
    return stored


def served(stored: StoredCluster) -> Loopback:
    cluster = Loopback(stored.folder, nodes=3)
    cluster.config, cluster.secrets = stored.config, stored.secrets
    return cluster


async def check(client: AsyncClient) -> None:
    create_or_read = await client.get_many(EXPECTED)
    assert {key: one.value for key, one in create_or_read.items()} == EXPECTED
    assert sorted((await client.get("both")).values) == [b"one", b"two"]
    assert (await client.get(ODD)).value == bytes(range(256))
    assert not (await client.get("key-0")).found


def test_data_directory_and_context_tokens_of_the_first_release_remain_valid(
    old: StoredCluster,
) -> None:
    async def scenario() -> None:
        async with served(old) as cluster:
            assert not any(node.node.replica.in_doubt for node in cluster.nodes.values())
            client = await cluster.connect(r=3, strict=True)
            await check(client)
            contexts = json.loads((FIXTURES / "contexts.json").read_text())
            for key, context in contexts.items():
                await client.put(key, b"replaced", bytes.fromhex(context))
                assert (await client.get(key)).values == (b"replaced",)

    run(scenario())


def test_backup_of_first_release_is_restored(old: StoredCluster, tmp_path: Path) -> None:
    async def scenario() -> None:
        folder, backup = opened(str(next((FIXTURES / "backups").glob("*Z"))))
        assert verify(folder, backup, lambda *progress: None) == {}
        async with Loopback(tmp_path / "another", nodes=3) as cluster:
            inside = ClusterInternals(cluster.config, cluster.view(), cluster.secrets)
            await restore(inside, folder, backup, lambda *progress: None, False)
            await check(await cluster.connect())

    run(scenario())


@pytest.mark.parametrize("name", ["dump.ndjson", "dump.parquet"])
def test_dump_of_first_release_is_loaded(dr: Command, name: str, tmp_path: Path) -> None:  # noqa: F811
    with Threaded(tmp_path / "served", nodes=3) as cluster:
        known_as("carts", cluster)
        assert dr("load", str(FIXTURES / name)).code == 0
        for key, value in EXPECTED.items():
            assert dr("get", key).out == value
