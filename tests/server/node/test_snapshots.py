"""Tests of when a node takes snapshots, and of what they contain under concurrent writes."""

import asyncio
import os
import resource
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest

from dynamo_ray.core.messages.effects import Persist
from dynamo_ray.core.node import snapshot_pace
from dynamo_ray.core.pace import MAX_PAUSE_S, pause_after
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Limits, Settings, Times
from dynamo_ray.process import runtime
from dynamo_ray.server.node import durable_log, health_driver, snapshots
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.server.node.snapshots import copy_slice
from dynamo_ray.storage.codec import Columns
from dynamo_ray.storage.snapshot import SnapshotWriter, file_path, read_arrow
from tests.server.node.test_durability import FullDisk
from tests.support.loopback import Loopback, leap, rest, run, run_for_real, until

ONE = Settings(n=1, r=1, w=1, partitions=1)


def in_last_snapshot(node: NodeServer, partitions: int = 1) -> dict[bytes, tuple[bytes, bytes]]:
    """Return the state and hints of each key in the node's latest snapshot."""
    number = node.status()["snapshot"]["generation"]
    held: dict[bytes, tuple[bytes, bytes]] = {}
    for partition in range(partitions):
        path = file_path(number, partition)
        if node.storage.disk.exists(path):
            _, keys, states, hints = read_arrow(node.storage.disk.read(path))
            held |= {
                k: (s, h) for k, s, h in zip(keys, states, hints, strict=True) if s is not None
            }
            assert len(set(keys)) == len(keys)
    return held


def between_slices(monkeypatch: pytest.MonkeyPatch, act: Callable[[int], None]) -> None:
    """Call `act` with the slice number before each slice of a snapshot is copied."""
    real, number = copy_slice, [0]

    def copy(replica: Replica, partition: int, keys: list[bytes]) -> tuple[Columns, int]:
        act(number[0])
        number[0] += 1
        return real(replica, partition, keys)

    monkeypatch.setattr(snapshots, "copy_slice", copy)


def test_snapshot_misses_no_unchanged_key_while_other_keys_are_added_and_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Deleting and adding keys between slices must not make the snapshot skip other keys."""
    monkeypatch.setattr(snapshots, "SLICE_KEYS", 16)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            client = await cluster.connect()
            node = cluster.nodes["n1"]
            await client.put_many({f"old:{i}": b"x" for i in range(400)})
            of = node.node.replica.maps[0]
            before = dict(of)

            def churn(number: int) -> None:
                for key in list(of)[:5]:  # as after a hint delivery
                    del of[key]
                for i in range(40):  # enough to make the dict resize
                    of[b"new:%d:%d" % (number, i)] = before[b"old:0"]
                of[b"old:399"] = before[b"old:398"]

            between_slices(monkeypatch, churn)
            written = await node.snapshot()
            assert written["files"] == 1 and written["records"] > 200
            held = in_last_snapshot(node)
            stayed = {key for key in before if key in of}
            assert stayed <= held.keys() <= before.keys(), "expected all kept keys and no new ones"
            assert 100 < len(stayed) < 400
            assert held[b"old:399"] == (before[b"old:398"], b""), "expected the newer value"

    run(scenario())


def test_snapshot_contains_the_hints_of_its_keys(tmp_path: Path) -> None:
    async def scenario() -> None:
        settings = Settings(partitions=4)
        async with Loopback(tmp_path, nodes=4, coordinators=1, settings=settings) as cluster:
            client = await cluster.connect()
            await cluster.kill_node("n1")
            await client.put_many({f"key:{i}": b"x" for i in range(200)})
            await until(lambda: cluster.hints() > 0)
            for node in cluster.nodes.values():
                await node.snapshot()
                held, hints = in_last_snapshot(node, 4), node.node.replica.hints
                assert {key: h for key, (_, h) in held.items() if h} == hints.of_key
            await cluster.kill_all()
            for name in ("n2", "n3", "n4"):
                node = await cluster.start_node(name)
                assert node.storage.recovery["records"] >= len(node.node.replica.hints)
            assert cluster.hints() > 0

    run(scenario())


def test_snapshot_copies_a_bounded_number_of_bytes_per_step() -> None:
    settings = Settings(partitions=2)
    large = snapshots.SLICE_BYTES // 4 - 2
    maps: list[dict[bytes, bytes]] = [{}, {b"%d" % i: bytes(large) for i in range(64)}]
    replica = Replica(bytes(8), settings, maps, frozenset())
    keys = list(maps[1])
    columns, looked_at = copy_slice(replica, 1, keys)
    assert looked_at == 4 and columns == Columns([1] * 4, keys[:4], [bytes(large)] * 4, [])
    del maps[1][keys[1]]
    columns, looked_at = copy_slice(replica, 1, keys)
    assert looked_at == 5 and columns.keys == [keys[0], *keys[2:5]]
    huge = {b"huge": bytes(8 * snapshots.SLICE_BYTES)}
    maps[0].update(huge)
    assert copy_slice(replica, 0, [b"huge"])[0].states == list(huge.values())
    assert copy_slice(replica, 0, [b"gone"]) == (Columns([], [], [], []), 1)


def test_snapshot_slices_together_equal_the_partition() -> None:
    maps: list[dict[bytes, bytes]] = [{b"%d" % i: os.urandom(i) for i in range(700)}]
    replica = Replica(bytes(8), ONE, maps, frozenset({0}))
    keys, at, seen = list(maps[0]), 0, {}
    while at < len(keys):
        columns, looked_at = copy_slice(replica, 0, keys[at : at + 100])
        seen.update(zip(columns.keys, columns.states, strict=True))
        at += looked_at
    assert seen == maps[0]


def test_snapshot_pauses_for_the_time_that_clients_need() -> None:
    assert pause_after(0.001, 0.25) == pytest.approx(0.003)
    assert pause_after(0.008, 1.0) == 0
    assert pause_after(60.0, 0.5) == MAX_PAUSE_S


@pytest.mark.extended
def test_snapshot_sleeps_between_batches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shares: list[float] = []

    def rest(took_s: float, share: float) -> float:
        assert took_s > 0
        shares.append(share)
        return 0.02

    monkeypatch.setattr(snapshot_pace, "pause_after", rest)
    monkeypatch.setattr(snapshots, "SLICE_KEYS", 100)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            client, node = await cluster.connect(), cluster.nodes["n1"]
            await client.put_many({f"key:{i}": bytes(100) for i in range(1000)})
            monkeypatch.setattr(node.node.background.idle_time, "on_sample", lambda *sample: None)
            node.node.background.idle_time.share = 0.6
            written = await node.snapshot()
            assert written["seconds"] > 0.02 * len(shares) and shares == [0.3] * 10

    run_for_real(scenario())


@pytest.mark.extended
def test_event_loop_runs_between_slices_of_a_large_snapshot(tmp_path: Path) -> None:
    """A partition of 60,000 keys is copied in short slices, and the longest one is reported."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            client = await cluster.connect()
            for at in range(0, 60_000, 5_000):
                await client.put_many({f"{i:016}": bytes(100) for i in range(at, at + 5_000)})
            node, turns = cluster.nodes["n1"], 0
            taking = node.snapshot()
            while not taking.done():
                await asyncio.sleep(0)
                turns += 1
            written = taking.result()
            assert written["records"] == 60_000 and turns > 60_000 / snapshots.SLICE_KEYS
            assert 0 < written["hold_ms"] < 100, "a slice blocked the event loop for too long"
            assert node.status()["longest_hold_ms"] >= written["hold_ms"] - 0.1

    run_for_real(scenario())


# ---- when a snapshot is taken


def test_periodic_snapshot_is_skipped_if_nothing_was_appended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = Settings(n=1, r=1, w=1, partitions=4, times=Times(snapshot_s=1000.0))

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=settings) as cluster:
            client, node = await cluster.connect(), cluster.nodes["n1"]
            leap(2000)
            assert not node.storage.wants_snapshot(None), "nothing was appended"
            await client.put("key", b"x")
            await until(lambda: node.status()["snapshot"])
            assert node.status()["snapshot"]["records"] == 1 and node.storage.log_bytes == 0
            await client.put("key", b"y")
            assert not node.storage.wants_snapshot(None), "the last snapshot is recent"
            await node.snapshot()
            leap(2000)
            assert not node.storage.wants_snapshot(None), "nothing was appended since the snapshot"
            await cluster.stop_all()
            await cluster.start_all()
            node = cluster.nodes["n1"]
            leap(2000)
            assert not node.storage.wants_snapshot(None), "a restart alone needs no snapshot"

    run(scenario())


def test_snapshot_is_taken_when_the_log_is_large(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(durable_log, "SNAPSHOT_BYTES", 200_000)

    async def scenario() -> None:
        settings = Settings(n=1, r=1, w=1, partitions=4)
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=settings) as cluster:
            client, node = await cluster.connect(), cluster.nodes["n1"]
            await client.put("key", bytes(100_000))
            leap(settings.times.timeout_max_s)
            await asyncio.sleep(0.3)
            assert node.status()["snapshot"] == {}
            for _ in range(3):
                await client.put("key", bytes(100_000))
            await until(lambda: node.status()["snapshot"])
            first = node.status()["snapshot"]
            assert first["bytes"] > 100_000
            for _ in range(3):
                await client.put("key", bytes(150_000))
            await asyncio.sleep(0.3)
            assert node.status()["snapshot"] == first, "it is too early for another"
            leap(settings.times.timeout_max_s)
            await until(lambda: node.status()["snapshot"]["bytes"] > 150_000)

    run(scenario())


def snapshot_times(cluster, monkeypatch) -> list[float]:
    """Return a list that gets the time at which each snapshot of ordinary keys begins."""
    times: list[float] = []
    for node in cluster.nodes.values():

        def begin(real=node.storage.begin_snapshot):
            times.append(runtime.monotonic())
            return real()

        monkeypatch.setattr(node.storage, "begin_snapshot", begin)
    return times


@pytest.mark.parametrize("has_clients", [True, False])
def test_owners_with_clients_begin_a_requested_snapshot_in_turn(tmp_path, monkeypatch, has_clients):
    # In virtual time, requests take no time, so a node would not notice those on the fast path.
    monkeypatch.setenv("DYNAMO_RAY_NATIVE", "0")
    monkeypatch.setattr(health_driver, "busy_time_s", lambda *_: runtime.monotonic() / 10)

    async def scenario() -> None:
        async with Loopback(tmp_path, 3, 1, Settings(partitions=2)) as cluster:
            client, times = await cluster.connect(), snapshot_times(cluster, monkeypatch)
            for _ in range(20):
                await client.put("key", b"", w=3)
                await asyncio.sleep(0.02)
            await asyncio.sleep(0 if has_clients else 3)
            taken = await asyncio.gather(*(one.snapshot() for one in cluster.nodes.values()))
            assert [one["records"] for one in taken] == [1, 1, 1]
            assert [b - a > 0.2 for a, b in pairwise(times)] == [has_clients] * 2

    run(scenario())


@pytest.mark.parametrize("is_tight", [False, True])
def test_node_with_a_tight_disk_does_not_wait_for_its_turn(tmp_path, monkeypatch, is_tight):
    async def scenario() -> None:
        async with Loopback(tmp_path, 1, 1, ONE) as cluster:
            node, times = cluster.nodes["n1"], snapshot_times(cluster, monkeypatch)
            scheduler, began = node.housekeeping._snapshots, runtime.monotonic()
            monkeypatch.setattr(scheduler, "is_tight", lambda: is_tight)
            scheduler.turn, scheduler.idle_time.share = snapshot_pace.Turn(4, 5), 0.5
            await node.snapshot()
            assert (times[0] - began < 0.5) == is_tight

    run(scenario())


def test_nodes_know_how_many_share_their_machine(tmp_path):
    async def scenario() -> None:
        async with Loopback(tmp_path, 3, 1, Settings(partitions=2)) as cluster:
            await asyncio.sleep(2)
            idle_times = [one.node.background.idle_time for one in cluster.nodes.values()]
            assert [one.nodes_on_host for one in idle_times] == [3, 3, 3]

    run(scenario())


@pytest.mark.parametrize("cause", ["age", "size"])
def test_automatic_snapshots_of_owners_drift_apart(tmp_path, monkeypatch, cause):
    monkeypatch.setattr(durable_log, "SNAPSHOT_BYTES", 1_000_000 if cause == "size" else 1 << 30)
    settings = Settings(partitions=2, times=Times(snapshot_s=25.0 if cause == "age" else 3600.0))

    async def scenario() -> None:
        async with Loopback(tmp_path, 3, 1, settings) as cluster:
            client, times = await cluster.connect(), snapshot_times(cluster, monkeypatch)
            for _ in range(52):
                await client.put("key", os.urandom(20_000), w=3)
                await asyncio.sleep(0.5)
            assert len(times) == 3 and all(b - a > 0.4 for a, b in pairwise(times))

    run(scenario())


@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="needs /proc")
def test_deleted_segments_are_freed_only_once_appends_go_on(tmp_path, monkeypatch):
    def deleted_but_open() -> list[str]:
        paths = map(os.path.realpath, Path("/proc/self/fd").iterdir())
        return [one for one in paths if str(tmp_path) in one and one.endswith("dynr (deleted)")]

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            client, node, seen = await cluster.connect(), cluster.nodes["n1"], []
            real = node.storage.cut_log
            monkeypatch.setattr(
                node.storage, "cut_log", lambda: real() and seen.extend(deleted_but_open())
            )
            await client.put("key", b"")
            await node.snapshot()
            await asyncio.sleep(300)
            assert seen and not deleted_but_open()

    run(scenario())


@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="needs /proc")
def test_open_segments_leave_descriptors_for_the_other_files(tmp_path):
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            client, node = await cluster.connect(), cluster.nodes["n1"]
            for _ in range(90):
                await client.put("key", b"")
                await node.log.run(node.storage.store._ready.rotate)
            limits = resource.getrlimit(resource.RLIMIT_NOFILE)
            in_use = len(os.listdir("/proc/self/fd"))
            resource.setrlimit(resource.RLIMIT_NOFILE, (in_use + 64, limits[1]))
            try:
                segments = node.storage.open_segments()
                others = [node.storage.disk.opened("IDENTITY") for _ in range(5)]
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, limits)
            assert segments and others

    run(scenario())


def test_old_log_segment_is_deleted_only_once_its_puts_can_no_longer_be_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            client, node = await cluster.connect(), cluster.nodes["n1"]
            await client.put("key", b"x")
            await node.snapshot()
            await client.put("key", b"y")
            old = tmp_path / "n1" / "log-0000000000000001.dynr"
            await asyncio.sleep(0.3)
            assert old.exists(), "the segment is needed for its put ids (rule known-outcomes)"
            leap(15)  # the log position is recorded every ten seconds
            await until(lambda: len(node.storage._positions) > 1)
            assert old.exists()
            leap(130)
            await until(lambda: not old.exists())
            await cluster.kill_all()
            await cluster.start_all()
            client = await cluster.connect()
            assert (await client.get("key")).value == b"y"

    run(scenario())


def test_concurrent_snapshot_requests_share_one_snapshot(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            client, node = await cluster.connect(), cluster.nodes["n1"]
            await client.put_many({f"key:{i}": b"x" for i in range(5000)})
            first, second = await asyncio.gather(node.snapshot(), node.snapshot())
            assert first == second and first["generation"] == 1
            assert (await node.snapshot())["generation"] == 2

    run(scenario())


# ---- snapshots that cannot be finished


def test_unfinished_snapshot_is_deleted_if_a_log_append_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "SLICE_KEYS", 50)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            client, node = await cluster.connect(), cluster.nodes["n1"]
            await client.put_many({f"key:{i}": b"x" for i in range(500)})

            disk = FullDisk(monkeypatch, tmp_path / "n1", small_too=False)

            def fail(number: int) -> None:
                disk.on = number == 3
                if disk.on:
                    node.storage.append([Persist(1, [0], [b"late"], [b"x"], ())])

            between_slices(monkeypatch, fail)
            assert "an append failed" in (await node.snapshot())["problem"]
            assert disk.refused
            assert not list((tmp_path / "n1").glob("snap-*")) and node.status()["snapshot"] == {}
            monkeypatch.undo()
            assert (await node.snapshot())["records"] == 500

    run(scenario())


@pytest.mark.parametrize("when", ["writing", "resting"])
def test_closing_node_discards_snapshot_and_waits_for_its_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, when: str
) -> None:
    """No thread may write to the directory after close, when another process may open it."""
    real = SnapshotWriter.abandon

    def abandon_slowly(taking: SnapshotWriter) -> None:
        rest(0.3)
        real(taking)

    monkeypatch.setattr(SnapshotWriter, "abandon", abandon_slowly)
    if when == "resting":
        monkeypatch.setattr(snapshot_pace, "pause_after", lambda took_s, share: 30.0)
    else:
        monkeypatch.setattr(snapshots.SnapshotTask, "_pause", lambda task: rest(0.05))

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            client, node = await cluster.connect(), cluster.nodes["n1"]
            await client.put_many({f"key:{i}": b"x" for i in range(20_000)})
            taking = node.snapshot()
            await until(lambda: bool(list((tmp_path / "n1").glob("snap-*/*"))))
            began = runtime.monotonic()
            await node.close()
            assert runtime.monotonic() - began < 4
            assert taking.done() and "stopping" in taking.result()["problem"]
            assert not list((tmp_path / "n1").glob("snap-*")), "partial snapshot remains"

    run(scenario())


def test_snapshot_gives_up_if_the_event_loop_does_not_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "LOOP_TIMEOUT_S", 0.1)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            client, node = await cluster.connect(), cluster.nodes["n1"]
            await client.put("key", b"x")
            monkeypatch.setattr(snapshots.SnapshotTask, "_run_callback", lambda *_: None)
            assert "half a minute" in (await node.snapshot())["problem"]

    run(scenario())


def test_snapshot_includes_values_of_maximum_size(tmp_path: Path) -> None:

    async def scenario() -> None:
        settings = Settings(n=1, r=1, w=1, partitions=1, limits=Limits())
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=settings) as cluster:
            client, node = await cluster.connect(timeout_s=9), cluster.nodes["n1"]
            await client.put_many({f"key:{i}": bytes(1 << 20) for i in range(5)})
            written = await node.snapshot()
            assert written["records"] == 5 and written["bytes"] > 5 << 20

    run(scenario())
