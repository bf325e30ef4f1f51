"""Tests of nodes whose memory or disks fill up with exact keys."""

import asyncio
import gc
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from dynamo_ray.core.exact import gc as exact_gc
from dynamo_ray.core.exact import proposer
from dynamo_ray.core.node.memory import estimate_memory
from dynamo_ray.core.node.write_admission import READ_ONLY, WriteAdmission
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import BatchError, ClusterFullError, UnavailableError
from tests.admin.backups import back_up, restored
from tests.server.node.full_nodes import ONE, little_memory, status_of
from tests.server.node.test_exact_expiry import new_keys
from tests.support.loopback import Loopback, run, until


@asynccontextmanager
async def small_cluster(folder: Path) -> AsyncIterator[Loopback]:
    with pytest.MonkeyPatch.context() as patch:  # inside `run`, which patches the same functions
        little_memory(patch, "2MB")
        async with Loopback(folder, 3, 1, Settings(partitions=8)) as cluster:
            yield cluster


@pytest.mark.extended
@pytest.mark.parametrize("ttl_s", [None, 1000])
@pytest.mark.usefixtures("python_allocator")
def test_memory_estimate_for_linearizable_keys_is_close_to_their_real_usage(
    tmp_path: Path, monkeypatch, ttl_s
) -> None:
    monkeypatch.setattr(proposer, "MAX_PREPARED", 0)  # its size does not grow with the keys
    monkeypatch.setattr("dynamo_ray.core.exact.bulk.MAX_PREPARED", 0)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            exact, node = (await cluster.connect()).exact, cluster.nodes["n1"].node

            async def sizes_after(count: int) -> tuple[int, int]:
                for _ in range(count // 250):
                    await exact.put_many(new_keys(250, bytes(100)), ttl_s=ttl_s)
                await asyncio.sleep(15)
                gc.collect()
                return tracemalloc.get_traced_memory()[0], estimate_memory(node.replica, node.exact)

            tracemalloc.start()
            try:
                before, after = await sizes_after(1000), await sizes_after(3000)
            finally:
                tracemalloc.stop()
            assert 0.85 < (after[1] - before[1]) / (after[0] - before[0]) < 1.3

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("way_out", ["expiry", "deletes"])
def test_cluster_low_on_memory_warns_and_then_refuses_writes_until_keys_are_removed(
    tmp_path: Path, monkeypatch, way_out
) -> None:
    monkeypatch.setattr(exact_gc, "ID_RETENTION_MS", 2000)

    async def scenario() -> None:
        async with small_cluster(tmp_path) as cluster:
            client, keys, warned_at = await cluster.connect(), [], 0
            ttl_s = 20 if way_out == "expiry" else None
            with pytest.raises(BatchError) as failed:
                for _ in range(100):
                    await client.exact.put_many(some := new_keys(50, bytes(500)), ttl_s=ttl_s)
                    keys += some
                    await asyncio.sleep(0.1)
                    nodes = (await status_of(cluster, client)).nodes
                    if not warned_at and all(node.memory["is_nearly_full"] for node in nodes):
                        warned_at = len(keys)
            assert {type(one) for one in failed.value.failures.values()} == {ClusterFullError}
            assert 0 < warned_at < 0.9 * len(keys)
            await asyncio.sleep(1)
            with pytest.raises(ClusterFullError):
                await client.exact.put("an empty value", b"")
            if way_out == "deletes":
                await client.exact.delete_many(keys)
            memories = [node.node.admission.memory for node in cluster.nodes.values()]
            await until(lambda: all(memory.used < 100_000 for memory in memories), 25)
            await client.exact.put("new", bytes(500))

    run(scenario())


def test_burst_of_large_linearizable_puts_is_refused_at_the_memory_limit(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with small_cluster(tmp_path) as cluster:
            exact = (await cluster.connect()).exact
            for key, value in new_keys(18, bytes(100_000)).items():
                await exact.put(key, value)
            with pytest.raises(ClusterFullError):
                for key, value in new_keys(4, bytes(100_000)).items():
                    await exact.put(key, value)

    run(scenario())


@pytest.mark.parametrize("kind", ["ordinary", "exact"])
def test_restore_goes_on_until_a_quarter_beyond_the_memory_limit(tmp_path: Path, kind) -> None:
    async def scenario() -> None:
        saved, backups = [new_keys(count, bytes(10_000)) for count in (30, 150)], []
        async with Loopback(tmp_path / "a", 3, 1, Settings(partitions=8)) as cluster:
            client = await cluster.connect()
            for items in saved:
                await (client.exact if kind == "exact" else client).put_many(items)
                backups.append(await back_up(cluster, tmp_path / f"backup of {len(items)}"))
        async with small_cluster(tmp_path / "b") as cluster:
            client = await cluster.connect()
            with pytest.raises(ClusterFullError):
                for number in range(300):
                    await client.exact.put(f"own:{number}", bytes(10_000))
            await restored(cluster, backups[0], overwrite=True)
            for key, value in saved[0].items():
                found = await (client.exact if kind == "exact" else client).get(key)
                assert found.value == value
            with pytest.raises(UnavailableError, match="the keys restored so far are kept"):
                await restored(cluster, backups[1], overwrite=True)

    run(scenario())


def test_linearizable_write_on_full_disks_raises_unavailable_rather_than_bad_request(
    tmp_path: Path, monkeypatch
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, 3, 1, Settings(partitions=2)) as cluster:
            exact = (await cluster.connect()).exact
            monkeypatch.setattr(WriteAdmission, "exact_refusal", lambda *_: READ_ONLY)
            monkeypatch.setattr(WriteAdmission, "has_capacity", False)  # which the fast path checks
            for write in (lambda: exact.put("k", b"v"), lambda: exact.first_seen(["a"])):
                with pytest.raises(UnavailableError, match="disks are full") as failed:
                    await write()
                assert failed.value.retryable

    run(scenario())
