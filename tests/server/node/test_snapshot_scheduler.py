"""Tests that both logs of a node schedule their snapshots and retries alike, in virtual time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.core.node.space import DiskSpace
from dynamo_ray.core.settings import MIB, Settings
from dynamo_ray.process import runtime
from dynamo_ray.server.node import snapshots
from dynamo_ray.server.node.durable_log import DurableLog
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.server.node.snapshots import RETRY_S
from dynamo_ray.storage.errors import StorageError
from tests.support.loopback import Loopback, leap, rest, run, until

ONE = Settings(n=1, r=1, w=1, partitions=1)
both_logs = pytest.mark.parametrize("kind", ["ordinary", "exact"])


class WatchedLog:
    """Simulates low disk space for a log, and records when it snapshots and deletes segments."""

    def __init__(self, node: NodeServer, log: DurableLog, patch: pytest.MonkeyPatch) -> None:
        self.node, self.log, self.patch = node, log, patch
        self.is_due = False
        self.was_snapshotting = set[bool]()
        self.failing: dict[str, type[Exception]] = {}
        self.snapshots, self.deletions = self._watch("begin_snapshot"), self._watch("release_log")
        patch.setattr(log, "space", self._space)

    def _watch(self, name: str) -> list[float]:
        real, times = getattr(self.log.store, name), list[float]()

        def call(*args: Any) -> Any:
            times.append(runtime.monotonic())
            if name in self.failing:
                raise self.failing[name]("the test says so")
            return real(*args)

        self.patch.setattr(self.log.store, name, call)
        return times

    def _space(self, held: int, nodes: int, is_snapshotting: bool, other: int) -> DiskSpace:
        self.was_snapshotting.add(is_snapshotting)
        grown = 100 * MIB if self.is_due and self.log.log_bytes else 0
        return DiskSpace(100 * MIB, 1000 * MIB, held, 200 * MIB, grown, nodes, is_snapshotting)


@asynccontextmanager
async def watched(kind: str, folder: Path, patch: pytest.MonkeyPatch) -> AsyncIterator[WatchedLog]:
    async with Loopback(folder, nodes=1, coordinators=1, settings=ONE) as cluster:
        client, node = await cluster.connect(), cluster.nodes["n1"]
        await (client.exact if kind == "exact" else client).put("key", b"x")
        log = node._registers.log if kind == "exact" else node.storage
        assert log is not None
        yield WatchedLog(node, log, patch)


def assert_paused_with_jitter(times: list[float]) -> None:
    pauses = [later - earlier for earlier, later in pairwise(times)]
    assert RETRY_S / 2 <= min(pauses) < 0.9 * RETRY_S < 1.1 * RETRY_S < max(pauses) < 2 * RETRY_S


@pytest.mark.extended
@both_logs
@pytest.mark.parametrize("error", [StorageError, ValueError])
def test_failed_snapshot_is_retried_after_a_random_pause(tmp_path, monkeypatch, kind, error):
    async def scenario() -> None:
        async with watched(kind, tmp_path, monkeypatch) as one:
            one.is_due, one.failing = True, {"begin_snapshot": error}
            await until(lambda: len(one.snapshots) > 10, 100)
            assert_paused_with_jitter(one.snapshots)

    run(scenario())


@pytest.mark.extended
@both_logs
def test_failed_periodic_snapshot_is_retried_with_growing_pauses(tmp_path, monkeypatch, kind):
    async def scenario() -> None:
        async with watched(kind, tmp_path, monkeypatch) as one:
            monkeypatch.setattr(one.log, "space", lambda *_: None)
            for _ in range(2):  # a success resets the pause
                one.snapshots.clear()
                one.failing = {"begin_snapshot": StorageError}
                one.log._snapshot_at -= ONE.times.snapshot_s
                one.log._covered_to = -1  # as after a write
                await until(lambda: len(one.snapshots) == 3, 5 * RETRY_S)
                one.failing = {}
                await asyncio.sleep(8 * RETRY_S)
                assert len(one.snapshots) == 4 and not one.log.is_snapshot_overdue
                assert one.snapshots[3] - one.snapshots[2] >= 2 * RETRY_S

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("event", ["low disk space", "a successful snapshot"])
def test_long_pause_after_many_failed_snapshots_ends_early(tmp_path, monkeypatch, event):
    monkeypatch.setattr(snapshots, "LONGEST_RETRY_S", 8 * RETRY_S)

    async def scenario() -> None:
        async with watched("ordinary", tmp_path, monkeypatch) as one:
            monkeypatch.setattr(one.log, "space", lambda *_: None)
            one.failing = {"begin_snapshot": ValueError}
            for _ in range(20):
                assert (await one.node.snapshot())["problem"] == "the test says so"
            await until(lambda: len(one.snapshots) == 21, 13 * RETRY_S)  # the pause has a limit
            one.failing = {}
            if event == "low disk space":
                monkeypatch.setattr(one.log, "space", one._space)
            else:
                await one.node.snapshot()
                one.log._needs_snapshot = True
            await until(lambda: not one.log.is_snapshot_overdue, 2 * RETRY_S)

    run(scenario())


@pytest.mark.extended
@both_logs
def test_failed_deletion_is_retried_after_a_random_pause(tmp_path, monkeypatch, kind):
    async def scenario() -> None:
        async with watched(kind, tmp_path, monkeypatch) as one:
            one.is_due, one.failing = True, {"release_log": StorageError}
            await until(lambda: len(one.deletions) > 10, 100)
            assert_paused_with_jitter(one.deletions)
            one.failing = {}
            await until(lambda: not one.log.store.has_covered)

    run(scenario())


@both_logs
def test_snapshot_succeeds_although_its_deletion_fails(tmp_path, monkeypatch, caplog, kind):
    async def scenario() -> None:
        async with watched(kind, tmp_path, monkeypatch) as one:
            one.is_due, one.failing = True, {"release_log": StorageError}
            await until(lambda: "the test says so" in caplog.text)
            assert "could not be deleted" in caplog.text and "snapshot failed" not in caplog.text

    run(scenario())


@both_logs
def test_old_segments_are_deleted_while_a_failed_snapshot_waits(tmp_path, monkeypatch, kind):
    async def scenario() -> None:
        async with watched(kind, tmp_path, monkeypatch) as one:
            monkeypatch.setattr(one.log, "wants_snapshot", lambda space: True)
            monkeypatch.setattr(type(one.log.store), "has_covered", True)
            one.failing = {"begin_snapshot": StorageError}
            await until(lambda: len(one.snapshots) > 1)
            assert any(one.snapshots[0] < at < one.snapshots[1] for at in one.deletions)

    run(scenario())


@both_logs
def test_running_deletion_does_not_count_as_a_snapshot(tmp_path, monkeypatch, kind):
    async def scenario() -> None:
        async with watched(kind, tmp_path, monkeypatch) as one:
            monkeypatch.setattr(one.log.store, "release_log", lambda: rest(5))
            monkeypatch.setattr(type(one.log.store), "has_covered", True)
            await asyncio.sleep(3)
            assert one.was_snapshotting == {False}

    run(scenario())


@both_logs
def test_low_disk_space_causes_only_one_snapshot(tmp_path, monkeypatch, kind):
    async def scenario() -> None:
        async with watched(kind, tmp_path, monkeypatch) as one:
            one.is_due = True
            await asyncio.sleep(3)
            assert len(one.snapshots) == 1

    run(scenario())


def test_low_disk_space_does_not_cause_a_deletion_at_every_tick(tmp_path, monkeypatch):
    async def scenario() -> None:
        async with watched("ordinary", tmp_path, monkeypatch) as one:
            await asyncio.sleep(2)  # the node measures its disk
            one.node.storage._truncated_at -= 2 * ONE.times.remember_s
            await asyncio.sleep(2)
            assert len(one.deletions) == 1

    run(scenario())


@both_logs
def test_node_reports_the_stall_of_a_snapshot(tmp_path, monkeypatch, kind):
    real = snapshots.copy_slice

    def copy_slowly(*args: Any) -> Any:
        leap(0.25)
        return real(*args)

    async def scenario() -> None:
        async with watched(kind, tmp_path, monkeypatch) as one:
            monkeypatch.setattr(snapshots, "copy_slice", copy_slowly)
            one.is_due = True
            await until(lambda: one.node.status()["longest_hold_ms"] >= 250)

    run(scenario())


def test_snapshot_that_is_cancelled_before_it_starts_reports_a_problem(tmp_path, monkeypatch):
    async def scenario() -> None:
        async with watched("ordinary", tmp_path, monkeypatch) as one:
            taking = one.node.snapshot()
            for task in tuple(one.node._tasks):
                task.cancel()
            assert "stopping" in (await asyncio.wait_for(taking, 1))["problem"]

    run(scenario())


def test_closing_waits_for_the_thread_of_a_cancelled_snapshot(tmp_path, monkeypatch):
    async def scenario() -> None:
        async with watched("ordinary", tmp_path, monkeypatch) as one:
            monkeypatch.setattr(snapshots.SnapshotTask, "_pause", lambda task: rest(5))
            one.node.snapshot()
            await asyncio.sleep(1)
            for task in tuple(one.node._tasks):
                task.cancel()
            await asyncio.sleep(1)
            await one.node.housekeeping.close()
            assert runtime.monotonic() >= one.snapshots[0] + 5

    run(scenario())


def test_idle_node_deletes_its_last_segment_once_its_puts_cannot_be_retried(tmp_path):
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            client, node = await cluster.connect(), cluster.nodes["n1"]
            await client.put("key", bytes(50_000))
            await node.snapshot()
            for wait_s, is_kept in (0.9, True), (2, False):
                await asyncio.sleep(1)
                leap(wait_s * ONE.times.remember_s)
                await asyncio.sleep(1)
                size = sum(one.stat().st_size for one in (tmp_path / "n1").glob("log-*"))
                assert (size > 50_000) == is_kept

    run(scenario())
