"""Tests that the first release's data directories, backups, dumps and contexts are still usable.

That release (commit 6de7724) wrote the files in `format1/`, with three nodes that were stopped
gracefully. One node has a snapshot. The files are never regenerated.

In `held_back/`, release 0.11.0 has run n1 and n2 of that cluster while n3 was down, and n2 had lost
its disk. It stored one more key, and left the file EARLIER in both directories.
"""

import asyncio
import json
import shutil
from itertools import permutations
from pathlib import Path

import pytest

from dynamo_ray import UnavailableError
from dynamo_ray.admin.backup import opened, verify
from dynamo_ray.admin.restore import ClusterInternals, restore
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.cluster.directory import StoredCluster
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from tests.cli.conftest import Command, at_home, dr, known_as  # noqa: F401 (fixtures)
from tests.stored.reading import get_exact_when_available
from tests.support.loopback import Loopback, Threaded
from tests.support.loopback import run as run_in_virtual_time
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


def hold_back(old: StoredCluster) -> None:
    for name in "n1", "n2":
        shutil.rmtree(old.folder / name)
        shutil.copytree(FIXTURES.with_name("held_back") / "data" / name, old.folder / name)


async def start(cluster: Loopback, name: str) -> None:
    await cluster.start_node(name, first_start=False)
    for node in cluster.nodes.values():
        node.learn(cluster.view())
    if not cluster.coordinators:
        await cluster.start_coordinator("c1")
    await asyncio.sleep(15)


@pytest.mark.parametrize("order", [*permutations(["n1", "n2", "n3"])], ids="-".join)
@pytest.mark.parametrize("is_held_back", [False, True], ids=["0.1", "held back by 0.11"])
def test_nodes_that_start_one_after_another_get_all_data_and_exact_keys(old, is_held_back, order):
    if is_held_back:
        hold_back(old)

    async def scenario() -> None:
        cluster = served(old)
        for name in order[:2]:
            await start(cluster, name)
        client = await cluster.connect()
        was_written = not (is_held_back and "n2" in order[:2])
        if not was_written:  # n2 cannot know what it has promised
            with pytest.raises(UnavailableError):
                await client.exact.put("early", b"two owners")
        else:
            await client.exact.put("early", b"two owners")
        await start(cluster, order[2])
        await client.exact.put("late", b"three owners")
        await client.close()
        await cluster.stop_all()
        async with served(old) as cluster:
            await cluster.healthy()
            client = await cluster.connect(r=3, strict=True)
            await check(client)
            assert (await client.get("held back")).found is is_held_back
            found = await get_exact_when_available(client, ["early", "late"])
            assert found["late"].value == b"three owners"
            assert found["early"].found is was_written

    run_in_virtual_time(scenario())
    assert not [*old.folder.glob("*/EARLIER")]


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
