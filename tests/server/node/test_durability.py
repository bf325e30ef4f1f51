"""Tests of when writes are acknowledged at each durability level, and of disk failures."""

import asyncio
import errno
import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from dynamo_ray.core.replica.fast_path import FastResults
from dynamo_ray.core.replica.unpersisted import Changes
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import OperationTimeoutError, UnavailableError
from dynamo_ray.native import module
from dynamo_ray.process import runtime
from dynamo_ray.server.node import server as node_module
from dynamo_ray.server.node.fast_path import NodeFastPath
from dynamo_ray.server.node.log_driver import INLINE_BYTES
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.storage import disk as disk_module
from dynamo_ray.storage.errors import SyncFailedError
from tests.core.node.nodes import new_keys
from tests.support.load import Load
from tests.support.loopback import Loopback, is_in_thread, rest, run, until

ONE = {"nodes": 1, "coordinators": 1}


def hold_log(node: NodeServer) -> runtime.Event:
    """Block the node's log thread until the returned event is set."""
    held = runtime.Event()
    node.spawn(node.log.run(held.wait, 30))
    return held


def one_node(durability: str) -> Settings:
    return Settings(n=1, r=1, w=1, durability=durability)


def test_put_waits_for_fsync_if_durability_is_set_to_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=one_node("synced"), **ONE) as cluster:
            client = await cluster.connect()
            storage = cluster.nodes["n1"].storage
            gate, begun, real = runtime.Event(), runtime.Event(), storage.sync

            def slow() -> None:
                begun.set()
                assert gate.wait(5)
                real()

            monkeypatch.setattr(storage, "sync", slow)
            put = asyncio.ensure_future(client.put("key", b"x"))
            read = asyncio.ensure_future(client.get("key"))
            await until(begun.is_set)
            more = [asyncio.ensure_future(client.put(f"key:{i}", b"x")) for i in range(50)]
            await until(lambda: cluster.nodes["n1"].log.wants_sync)
            assert not put.done()
            gate.set()
            await asyncio.gather(put, read, *more)
            assert not cluster.nodes["n1"].log.wants_sync, "a put was answered before its fsync"

    run(scenario())


def test_background_write_is_marked_durable_after_an_fsync_even_if_no_client_waits(
    tmp_path: Path,
) -> None:
    """Hinted handoff and transfers of a changed key wait until the node learns of its fsync."""

    async def scenario() -> None:
        async with Loopback(tmp_path, settings=one_node("synced"), **ONE) as cluster:
            server = cluster.nodes["n1"]
            await (await cluster.connect()).put("key", b"x")
            replica, changes = server.node.replica, Changes()
            partition = next(at for at, states in enumerate(replica.maps) if states)
            replica.delete(partition, b"key", b"", changes)
            server.perform([replica.record(changes)])
            server.log.process()
            server.storage.sync()  # as an fsync does that began for an earlier record
            assert replica.queue.pending_at([b"key"])
            await until(lambda: not replica.queue.pending_at([b"key"]), 5)

    run(scenario())


def test_concurrent_puts_share_fsyncs_if_durability_is_set_to_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=one_node("synced"), **ONE) as cluster:
            client = await cluster.connect()
            storage = cluster.nodes["n1"].storage
            count, real = [0], storage.sync

            def counted() -> None:
                count[0] += 1
                rest(0.005)  # simulate the latency of a real disk
                real()

            monkeypatch.setattr(storage, "sync", counted)
            await asyncio.gather(*(client.put(f"key:{i}", b"x") for i in range(500)))
            assert 1 <= count[0] < 50

    run(scenario())


def test_put_waits_for_the_log_append_but_not_the_fsync_if_durability_is_set_to_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=one_node("written"), **ONE) as cluster:
            client = await cluster.connect()
            node = cluster.nodes["n1"]
            gate, real = runtime.Event(), node.storage.sync

            def slow() -> None:
                assert gate.wait(10)
                real()

            monkeypatch.setattr(node.storage, "sync", slow)
            await client.put("key", b"x")
            held = hold_log(node)
            put = asyncio.ensure_future(client.put("key", b"y"))
            await until(lambda: node.log.waiting)
            read = asyncio.ensure_future(client.get("key"))
            await asyncio.sleep(0.05)
            assert not put.done() and not read.done(), "neither should finish before the append"
            held.set()
            await put
            assert (await read).value == b"y"
            gate.set()

    run(scenario())


def test_log_is_fsynced_in_the_background_if_durability_is_set_to_written(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=one_node("written"), **ONE) as cluster:
            client = await cluster.connect()
            await client.put("key", b"x")
            await until(lambda: not cluster.nodes["n1"].log.wants_sync, 3)

    run(scenario())


def test_exception_in_the_fsync_callback_is_logged_and_does_not_stop_later_fsyncs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """If fsyncs stopped, hint deliveries and transfers at this node would wait forever."""

    async def scenario() -> None:
        async with Loopback(tmp_path, settings=one_node("written"), **ONE) as cluster:
            client = await cluster.connect()
            server = cluster.nodes["n1"]

            def broken(position: int) -> list[Any]:
                raise RuntimeError("a defect")

            monkeypatch.setattr(server.node, "on_synced", broken)
            await client.put("key", b"x")
            await until(lambda: "a defect" in caplog.text, 5)
            monkeypatch.undo()
            await client.put("key", b"y")
            await until(lambda: not server.log.wants_sync, 5)

    run(scenario())


@pytest.mark.extended
def test_hint_is_kept_until_the_owner_has_fsynced_the_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            await cluster.kill_node("n1")
            await client.put_many({f"key:{i}": b"x" for i in range(50)})
            await until(lambda: cluster.hints() > 0)
            kept = cluster.hints()
            owner = await cluster.start_node("n1")
            gate, begun, real = runtime.Event(), runtime.Event(), owner.storage.sync

            def slow() -> None:
                begun.set()
                assert gate.wait(10)
                real()

            monkeypatch.setattr(owner.storage, "sync", slow)
            await until(begun.is_set)
            await until(lambda: sum(map(len, owner.node.replica.maps)) >= kept)
            await asyncio.sleep(0.3)
            assert cluster.hints() == kept, "hints were deleted before the owner's fsync"
            gate.set()
            await until(lambda: cluster.hints() == 0)

    run(scenario())


def test_in_process_test_cluster_never_calls_fsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Real fsyncs would make the timeouts in these tests depend on the speed of the disk."""
    fsyncs: list[int] = []
    monkeypatch.setattr(disk_module, "_sync", fsyncs.append)
    monkeypatch.setattr(os, "fsync", fsyncs.append)

    async def scenario() -> None:
        async with Loopback(tmp_path, settings=one_node("synced"), **ONE) as cluster:
            client = await cluster.connect()
            node = cluster.nodes["n1"]
            await client.put("key", b"x")
            assert node.node.synced
            await node.snapshot()
            await cluster.kill_node("n1")
            await cluster.start_node("n1", first_start=False)

    run(scenario())
    assert fsyncs == []


def test_put_does_not_wait_for_the_log_if_durability_is_set_to_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=one_node("memory"), **ONE) as cluster:
            client = await cluster.connect()
            node = cluster.nodes["n1"]
            held = hold_log(node)
            await client.put("key", b"x")
            assert (await client.get("key")).value == b"x"
            assert node.log.waiting, "the append should still be pending"
            held.set()

    run(scenario())


class FullDisk:
    """Makes appends to one directory fail with ENOSPC while `on` is true.

    With `small_too`, writes of whole files fail as well.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch, folder: Path, small_too: bool) -> None:
        self.on = False
        self.refused = 0
        real_append, real_write = disk_module.RealDisk.append, disk_module.RealDisk.write
        full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        def append(disk: Any, path: str, content: bytes) -> None:
            if self.on and disk.name == str(folder):
                self.refused += 1
                raise disk_module.WriteFailedError(path, 0, str(full)) from full
            real_append(disk, path, content)

        def write(disk: Any, path: str, parts: Any) -> None:
            if self.on and small_too and disk.name == str(folder):
                raise disk_module.WriteFailedError(path, 0, str(full)) from full
            real_write(disk, path, parts)

        monkeypatch.setattr(disk_module.RealDisk, "append", append)
        monkeypatch.setattr(disk_module.RealDisk, "write", write)


@pytest.mark.parametrize("durability", ["memory", "written", "synced"])
def test_node_that_started_on_a_full_disk_acknowledges_no_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, durability: str
) -> None:
    """Its log still ends with a clean stop, so the loss of the copy would go unnoticed."""
    full = FullDisk(monkeypatch, tmp_path / "n2", small_too=True)

    async def scenario() -> None:
        settings = Settings(n=2, r=1, w=2, partitions=1, durability=durability)
        async with Loopback(tmp_path, nodes=2, coordinators=1, settings=settings) as cluster:
            await cluster.stop_all()
            full.on = True
            await cluster.start_all()
            client = await cluster.connect()
            with pytest.raises(OperationTimeoutError):
                await client.put("key", b"value")
            full.on = False
            await until(lambda: cluster.nodes["n2"].status()["state"] == "up")
            await client.put("key", b"value")

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("durability", ["written", "synced"])
def test_a_cluster_starts_on_full_disks_and_serves_what_it_has(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, durability: str
) -> None:
    monkeypatch.setattr(node_module, "RENEW_EVERY_S", 0.05)
    disks = [FullDisk(monkeypatch, tmp_path / f"n{i}", small_too=True) for i in (1, 2, 3)]

    async def scenario() -> None:
        settings = Settings(durability=durability)
        async with Loopback(tmp_path, nodes=3, settings=settings) as cluster:
            client = await cluster.connect()
            written = await client.put("key", b"value")
            await cluster.kill_all()
            for disk in disks:
                disk.on = True
            await cluster.start_all()
            client = await cluster.connect()
            assert {node.status()["state"] for node in cluster.nodes.values()} == {"read-only"}
            assert (await client.get("key", strict=True)).value == b"value"
            with pytest.raises(UnavailableError, match="their disks are full"):
                await client.put("key", b"newer")
            served_by = {name: node.record.incarnation for name, node in cluster.nodes.items()}
            for disk in disks:
                disk.on = False
            await until(lambda: all(n.status()["state"] == "up" for n in cluster.nodes.values()))
            assert all(node.incarnation > served_by[n] for n, node in cluster.nodes.items())
            await client.put("key", b"newer", context=written.context)
            assert (await client.get("key", strict=True)).values == (b"newer",)

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("durability", ["written", "synced"])
def test_a_full_disk_makes_a_node_read_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, durability: str
) -> None:
    """No request fails while the disk is full. Later the node resumes as a new incarnation."""
    monkeypatch.setattr(node_module, "RENEW_EVERY_S", 0.05)
    full = FullDisk(monkeypatch, tmp_path / "n1", small_too=True)

    async def scenario() -> None:
        async with Loopback(tmp_path, settings=Settings(durability=durability)) as cluster:
            client = await cluster.connect()
            node = cluster.nodes["n1"]
            before = node.incarnation
            async with Load(client) as load:
                await load.more(100)
                full.on = True
                await until(lambda: node.status()["state"] == "read-only")
                await load.more(200)
                assert node.status()["state"] == "read-only" and full.refused
                full.on = False
                await until(lambda: node.status()["state"] == "up")
                await load.more(100)
            assert load.errors == []
            assert node.incarnation > before
            await load.check(client)
            await until(lambda: cluster.hints() == 0, 10)
            held = {key.encode(): cluster.states_of(key.encode()) for key in load.acknowledged}
            await cluster.kill_node("n1")
            await cluster.start_node("n1")
            await cluster.settled()
            for key, states in held.items():
                assert cluster.states_of(key)["n1"] == states["n1"], "the log and the map differ"
            await load.check(client)

    run(scenario())


def test_single_put_is_undone_if_the_log_append_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = FullDisk(monkeypatch, tmp_path / "n1", small_too=True)

    async def scenario() -> None:
        async with Loopback(tmp_path, settings=one_node("written"), **ONE) as cluster:
            client = await cluster.connect()
            await client.put("key", b"before")
            node, full.on = cluster.nodes["n1"], True
            with pytest.raises(UnavailableError):
                await client.put("key", b"x")
            attempts = 2 if module() else 1  # Python repeats the append of the inline server
            assert full.refused == attempts and node.status()["state"] == "read-only"
            assert (await client.get("key")).values == (b"before",)
            assert not node.log.waiting and not node.node.replies.waiting

    run(scenario())


def test_puts_are_refused_and_reads_served_while_all_disks_are_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_module, "RENEW_EVERY_S", 0.05)
    disks = [FullDisk(monkeypatch, tmp_path / f"n{i}", small_too=True) for i in (1, 2, 3)]

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client = await cluster.connect()
            await client.put("key", b"before", w=3)
            for one in disks:
                one.on = True
            for _ in range(2):
                (end,) = await asyncio.gather(client.put("key", b"x"), return_exceptions=True)
                assert type(end).__name__ == "UnavailableError"
            assert (await client.get("key")).values == (b"before",)
            for one in disks:
                one.on = False
            await until(
                lambda: all(node.status()["state"] == "up" for node in cluster.nodes.values())
            )
            await client.put("key", b"after")
            assert (await client.get("key", r=3, strict=True)).values == (b"after",)

    run(scenario())


@pytest.mark.parametrize("where", ["sync", "append"])
def test_a_failed_fsync_ends_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    """The node exits after a failed fsync, because the kernel may have dropped the data.

    Retrying the fsync would prove nothing. An append also calls fsync when it starts a new segment.
    """
    ended = list[int]()

    def end(code: int) -> None:
        ended.append(code)
        raise RuntimeError("the process would have ended here")

    monkeypatch.setattr(os, "_exit", end)

    async def scenario() -> None:
        async with Loopback(tmp_path, settings=one_node("synced"), **ONE) as cluster:
            client = await cluster.connect()
            await client.put("key", b"x")
            store = cluster.nodes["n1"].storage.store

            def fail(*_: Any) -> Any:
                raise SyncFailedError("log", "the test says so")

            monkeypatch.setattr(store, {"sync": "sync", "append": "append_columns"}[where], fail)
            with pytest.raises(OperationTimeoutError):
                await client.put("key", b"y", timeout_s=0.3)
            await until(lambda: ended)
            monkeypatch.undo()
            await cluster.kill_node("n1")

    run(scenario())


@pytest.mark.extended
def test_snapshot_under_load_loses_no_write_after_restart(tmp_path: Path) -> None:

    async def scenario() -> None:
        settings = Settings(partitions=4)  # each partition is a file with its own fsync
        async with Loopback(tmp_path, nodes=3, settings=settings) as cluster:
            client = await cluster.connect()
            await client.put_many({f"old:{i}": b"x" for i in range(500)})
            async with Load(client) as load:
                await load.more(50)
                for node in cluster.nodes.values():
                    await node.snapshot()
                await load.more(50)
                await asyncio.gather(*(node.snapshot() for node in cluster.nodes.values()))
                await load.more(50)
            assert load.errors == []
            for name in cluster.nodes:
                assert list((tmp_path / name).glob("snap-*")), "no snapshot directory was created"
            await cluster.kill_all()
            await cluster.start_all()
            client = await cluster.connect()
            await load.check(client)
            found = await client.get_many([f"old:{i}" for i in range(500)], r=3, strict=True)
            assert all(one.value == b"x" for one in found.values())
            for node in cluster.nodes.values():
                assert (
                    not node.storage.recovery["quarantined"]
                    and not node.storage.recovery["suspect"]
                )

    run(scenario())


@pytest.mark.extended
def test_large_log_appends_run_in_a_thread(tmp_path: Path) -> None:
    """Large appends leave the event loop, and writes that arrive meanwhile keep their order."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client = await cluster.connect(timeout_s=9)
            in_threads: list[int] = []
            for node in cluster.nodes.values():
                _count(node, in_threads)
            large = bytes(400 * 1024)
            for turn in range(3):
                items = {f"large:{i}": large + b"%d" % turn for i in range(6)}
                await asyncio.gather(
                    client.put_many(items), *(client.put(f"small:{i}", b"x") for i in range(50))
                )
            assert in_threads
            await client.close()
            await cluster.kill_all()
            await cluster.start_all()
            client = await cluster.connect(timeout_s=9)
            found = await client.get_many([f"large:{i}" for i in range(6)], r=2, strict=True)
            assert all(one.values == (large + b"2",) for one in found.values())

    run(scenario())


def test_large_fast_path_batches_are_appended_in_a_thread(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=one_node("written"), **ONE) as cluster:
            node, in_threads, replies = cluster.nodes["n1"], list[int](), list[bytes]()
            await (await cluster.connect()).put("key", b"x")
            _count(node, in_threads)
            asking: Any = SimpleNamespace(reply_frames=replies.append, reply_now=replies.append)
            fast_path = NodeFastPath(
                node, Mock(), node.log, node.housekeeping, node._dispatch, Mock()
            )
            size = INLINE_BYTES // 105
            for rows, is_large in ((100, False), (110, True)):
                changes = new_keys(0, {b"%d" % row: bytes(size) for row in range(rows)})
                fast_path._log_and_reply(asking, FastResults(b"", [], b"answer", [1], changes))
                assert bool(replies) is not is_large
                await until(lambda: replies)
                assert replies.pop() == b"answer" and bool(in_threads) is is_large

    run(scenario())


def _count(node: NodeServer, calls: list[int]) -> None:
    real: Callable[..., Any] = node.storage.append

    def append(batch: Any) -> Any:
        if is_in_thread():
            calls.append(len(batch))
        return real(batch)

    node.log._write = append
