"""Tests of running nodes whose files disappear, or whose background writes keep failing."""

import asyncio
import os
import shutil
from contextlib import closing, suppress
from unittest.mock import Mock

import pytest

from cli.monitor.status_warnings import warnings_of
from dynamo_ray.admin.status import status
from dynamo_ray.core.membership.rolling import sole_blockers
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.errors import DynamoError, UnavailableError
from dynamo_ray.monitor.collecting import Collector
from dynamo_ray.monitor.exposition import render_metrics
from dynamo_ray.monitor.health import health_of
from dynamo_ray.monitor.history import History
from dynamo_ray.server.node.file_watch import FileWatch
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import WriteFailedError
from tests.admin.exact_backups import back_up, restored
from tests.support.loopback import Loopback, run, run_for_real
from tests.support.other_machine import other_machine  # noqa: F401

KEYS = {f"k{i}": b"v%d" % i for i in range(20)}


def cluster_in(folder, nodes=1, **settings):
    quorums = {"n": 1, "r": 1, "w": 1} if nodes == 1 else {}
    return Loopback(folder, nodes, 1, Settings(partitions=4, **quorums, **settings))


async def filled(cluster):
    client = await cluster.connect(timeout_s=20)
    await client.put_many(KEYS)
    await client.exact.put_many(KEYS)
    await cluster.healthy()
    return client


async def assert_complete(cluster):
    client = await cluster.connect()
    for keys in (client, client.exact):
        assert {key: one.value for key, one in (await keys.get_many(KEYS)).items()} == KEYS
    return client


async def shown(cluster, client):
    """Return the warnings of `status`, the text of the live page, and the metrics."""
    with closing(Collector(client.session, cluster.credentials)) as collector:
        sample, history = await collector.poll(), History()
    history.add(sample)
    metrics = render_metrics(sample).replace('cluster="loopback",member="n1",role="node"', "n1")
    assert not sample.status.healthy
    return "\n".join(warnings_of(sample.status, {})), " ".join(health_of(history)), metrics


def replace_by_copy(path):
    old = path.rename(path.with_name(f"old-{path.name}"))
    (shutil.copytree if old.is_dir() else shutil.copy)(old, path)


LOSSES = {
    "deleted": shutil.rmtree,
    "moved": lambda data: data.rename(data.with_name("moved")),
    "replaced": replace_by_copy,
    "exact keys deleted": lambda data: shutil.rmtree(data / "n1/exact"),
    "identity deleted": lambda data: (data / "n1/IDENTITY").unlink(),
    "log deleted": lambda data: max(data.glob("n1/log-*")).unlink(),
    "log replaced": lambda data: replace_by_copy(max(data.glob("n1/log-*"))),
    "log emptied": lambda data: os.truncate(max(data.glob("n1/exact/log-*")), 0),
}


@pytest.mark.extended
@pytest.mark.parametrize("lose", LOSSES.values(), ids=LOSSES)
def test_idle_cluster_shows_the_loss_and_a_backup_saves_all_keys(tmp_path, lose):
    async def scenario():
        async with cluster_in(tmp_path / "data", times=Times(snapshot_s=5)) as cluster:
            client = await filled(cluster)
            lose(cluster.folder)
            await asyncio.sleep(12)
            with pytest.raises(UnavailableError, match="files are gone"):
                await client.put("late", b"v")
                await client.exact.put("late", b"v")
            warnings, page, metrics = await shown(cluster, client)
            assert "backup create" in warnings and "is full" not in warnings
            assert page.startswith("bad Files of n1 are gone") and "backup create" in page
            assert "dynamo_files_lost{n1} 1" in metrics
            backup = await back_up(cluster, client, tmp_path / "backups")
        async with cluster_in(tmp_path / "new") as new:
            await restored(new, backup)
            await assert_complete(new)

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("durability", ["written", "synced"])
@pytest.mark.parametrize("path", ["C", "Python"])
def test_no_write_is_acknowledged_into_a_deleted_log(tmp_path, monkeypatch, durability, path):
    monkeypatch.setattr(FileWatch, "_check", lambda self: "")  # the append itself must notice
    if path == "C":  # which writes only to a RealDisk itself
        monkeypatch.setattr("dynamo_ray.storage.disk.disk_at", RealDisk)

    async def scenario():
        async with cluster_in(tmp_path, durability=durability) as cluster:
            client = await filled(cluster)
            for keys, logs in ((client.exact, "n1/exact/log-*"), (client, "n1/log-*")):
                await keys.put("k1", b"kept")
                max(tmp_path.glob(logs)).unlink()
                with pytest.raises((UnavailableError, TimeoutError)):
                    await keys.put("k1", b"lost", timeout_s=0.5)
                assert (await keys.get("k1")).value == b"kept"

    (run_for_real if path == "C" else run)(scenario())


def test_loss_of_the_only_file_with_the_secret_is_shown(tmp_path):
    async def scenario():
        (tmp_path / "CLUSTER.json").write_text("{}")
        async with cluster_in(tmp_path) as cluster:
            client = await filled(cluster)
            (tmp_path / "CLUSTER.json").unlink()
            assert "CLUSTER.json was deleted" in (await shown(cluster, client))[0]
            (tmp_path / "CLUSTER.json").write_text("{}")
            await cluster.healthy()

    run(scenario())


@pytest.mark.extended
def test_others_serve_until_a_moved_directory_is_back(tmp_path):
    async def scenario():
        async with cluster_in(tmp_path, nodes=3) as cluster:
            client = await filled(cluster)
            (tmp_path / "n1").rename(tmp_path / "away")
            await asyncio.sleep(2)
            for keys in (client, client.exact):
                await keys.put_many(KEYS)
            assert "n1 has data that a restart would lose" in (await shown(cluster, client))[0]
            (tmp_path / "away").rename(tmp_path / "n1")
            await cluster.healthy()

    run(scenario())


@pytest.mark.parametrize(
    "pattern",
    ["snap-*/p00001.arrow", "snap-*/MANIFEST", "log-*", "log-*.dynr", "VIEW", "BOOKMARKS"],
)
def test_node_makes_up_for_a_lost_older_file(tmp_path, pattern):
    async def scenario():
        async with cluster_in(tmp_path) as cluster:
            await filled(cluster)
            if "snap" in pattern:
                await cluster.nodes["n1"].snapshot()
        async with cluster:
            await (await cluster.connect()).put("in a new segment", b"v")
            path = min((tmp_path / "n1").glob(pattern))
            os.truncate(path, 0) if pattern.endswith(".dynr") else path.unlink()
            await asyncio.sleep(3)
            await cluster.healthy()
            assert [*(tmp_path / "n1").glob(pattern)]
            await cluster.kill_all()
            await cluster.start_all()
            await assert_complete(cluster)

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "part", "said", "metric"),
    [
        ("write", "n1/snap-", "take a snapshot, so", 'snapshots_failing{n1,log="data"}'),
        (
            "write",
            "exact/snap-",
            "take a snapshot of its exact",
            'snapshots_failing{n1,log="exact"}',
        ),
        (
            "remove",
            "exact/log-",
            "delete the old log",
            'disk_writes_failing{n1,kind="exact_truncation"}',
        ),
        ("append", "exact/log-", "log its votes", 'disk_writes_failing{n1,kind="exact_log"}'),
        ("write", "VIEW", "save the list of members", 'disk_writes_failing{n1,kind="view"}'),
    ],
)
def test_writes_that_keep_failing_show_until_they_succeed(
    tmp_path, monkeypatch, method, part, said, metric
):
    real = getattr(RealDisk, method)

    def failing(disk, path, *more):
        if part in f"{disk.name}/{path}":
            raise WriteFailedError(path, 0, "Permission denied")
        real(disk, path, *more)

    async def scenario():
        async with cluster_in(tmp_path, times=Times(snapshot_s=5)) as cluster:
            client = await filled(cluster)
            monkeypatch.setattr(RealDisk, method, failing)
            await cluster.start_coordinator("c2")
            await asyncio.sleep(20)
            for _ in range(2 * (method == "append")):
                with suppress(DynamoError):
                    await client.exact.add("n")
            warnings, page, metrics = await shown(cluster, client)
            for text in (warnings, page):
                assert f"n1 keeps failing to {said}" in text and "Permission denied" in text
            assert f"dynamo_{metric} 1" in metrics
            monkeypatch.setattr(RealDisk, method, real)
            await cluster.nodes["n1"].snapshot()
            await asyncio.sleep(1 if "snap" in part else 11)
            assert (await status(client.session, cluster.credentials)).problems == []

    run(scenario())


def test_file_that_vanishes_before_its_fsync_is_not_a_fatal_error(tmp_path):
    with pytest.raises(WriteFailedError):
        RealDisk(tmp_path).sync("VIEW.new")


@pytest.mark.parametrize(("lost", "restarted"), [("", "n1"), ("n1 was deleted or moved", "")])
def test_rolling_restart_spares_an_unreachable_node_that_has_lost_files(lost, restarted):
    n1, c1 = {"state": "up", "lost_files": lost}, {"state": "up", "suspected": {"n1": 5}}
    assert "".join(sole_blockers({"n1": n1, "c1": c1}, 0, ["n1"])) == restarted


@pytest.mark.extended
@pytest.mark.parametrize("is_exact", [False, True])
def test_c_code_appends_nothing_after_the_end_of_the_lease(tmp_path, monkeypatch, is_exact):
    monkeypatch.setattr("dynamo_ray.storage.disk.disk_at", RealDisk)

    async def scenario():
        async with cluster_in(tmp_path) as cluster:
            client = await filled(cluster)
            # As if the process were paused right after it has lent the log.
            monkeypatch.setattr(RealDisk, "lease_end_s", 1e-9)
            monkeypatch.setattr(RealDisk, "check_lease", Mock(side_effect=OSError("taken over")))
            with pytest.raises((UnavailableError, TimeoutError)):
                await (client.exact if is_exact else client).put("k1", b"too late", timeout_s=0.3)
            assert not any(b"too late" in one.read_bytes() for one in tmp_path.rglob("log-*"))

    run_for_real(scenario())


def test_node_ends_once_another_machine_has_its_directory(tmp_path, monkeypatch, far):
    monkeypatch.setattr("dynamo_ray.process.runtime.end_process", end := Mock())

    async def scenario():
        async with cluster_in(tmp_path) as cluster:
            far.now_s += 60
            far.take_over(tmp_path / "n1")
            with pytest.raises(OSError, match="machine far"):
                cluster.nodes["n1"].storage.disk.check_lease()
            await asyncio.sleep(1)
            assert "machine far has taken over" in end.call_args[0][0]

    run(scenario())
