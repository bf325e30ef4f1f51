"""Tests of a cluster whose nodes run out of memory or disk, and of how limits are determined."""

import asyncio
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.core.node.memory_limit import MIN_DATA_BYTES
from dynamo_ray.core.settings import MIB, Settings
from dynamo_ray.errors import BatchError, ClusterFullError, UnavailableError
from dynamo_ray.process import memory
from dynamo_ray.server import host
from dynamo_ray.server.host import ENVIRONMENT, MemoryBudget
from dynamo_ray.server.node import housekeeping, recovery_memory
from dynamo_ray.sim.virtual import patching
from dynamo_ray.storage import recovery
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.puts import load_puts, save_puts
from dynamo_ray.storage.store import Store
from tests.server.node.full_nodes import ONE, THREE, little_memory, status_of
from tests.support.loopback import Loopback, rest, run, run_for_real, until

VALUE = bytes(10_000)
PATIENT = {"timeout_s": 9.0}  # long enough for a busy machine


def small_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pause_s: float = 0.0):
    """Simulate a disk of 30 MiB that takes `pause_s` per snapshot file. Return its `room`."""
    total = 30 * MIB
    write = RealDisk.write

    def room(disk: RealDisk) -> tuple[int, int]:
        used = 0
        for folder, _, files in os.walk(tmp_path):  # tolerates concurrent deletions
            for name in files:
                with suppress(FileNotFoundError):
                    used += os.stat(os.path.join(folder, name)).st_size
        return max(0, total - used), total

    def write_slowly(disk: RealDisk, path: str, parts: Iterable[bytes]) -> None:
        if "snap-" in path:
            rest(pause_s)
        write(disk, path, parts)

    monkeypatch.setattr(RealDisk, "room", room)
    monkeypatch.setattr(RealDisk, "write", write_slowly)
    return room


async def fill(client: object, first: int = 0) -> int:
    """Put new keys until the cluster is full, and return the number of the first refused key."""
    for number in range(first, first + 2000):
        try:
            await client.put(f"key:{number}", VALUE)  # type: ignore[attr-defined]
        except ClusterFullError:
            return number
    raise AssertionError("it was never full")


@pytest.mark.extended
def test_full_cluster_refuses_new_data_but_serves_other_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    little_memory(monkeypatch, "2MB")

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=THREE) as cluster:
            client = await cluster.connect(**PATIENT)
            count = await fill(client)
            assert 100 < count < 200
            found = await status_of(cluster, client)
            assert {node.state for node in found.nodes} == {"full"} and not found.healthy
            for node in found.nodes:
                assert node.memory["bound"] == 2_000_000 <= node.memory["used"] < 2_200_000
            assert (await client.get("key:0")).values == (VALUE,)
            await client.put("key:0", b"shorter")
            with pytest.raises(ClusterFullError, match="memory") as full:
                await client.put("new", VALUE)
            assert not full.value.retryable and isinstance(full.value, UnavailableError)
            with pytest.raises(BatchError) as failed:
                await client.put_many({"new": VALUE, "newer": VALUE})
            assert not failed.value.retryable and len(failed.value.failures) == 2
            puts = (client.put(f"many:{i}", VALUE) for i in range(3000))
            errors = await asyncio.gather(*puts, return_exceptions=True)
            assert {type(one) for one in errors} == {ClusterFullError}, "wrong error type"
            await client.delete_many([f"key:{number}" for number in range(1, 50)])
            await until(lambda: not any(n.node.admission.shortage for n in cluster.nodes.values()))
            await cluster.healthy()
            assert (await status_of(cluster, client)).healthy
            await client.put("new", VALUE)

    run_for_real(scenario())


@pytest.mark.extended
def test_node_over_its_memory_bound_after_restart_serves_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=THREE) as cluster:
            client = await cluster.connect(**PATIENT)
            await client.put_many({f"key:{i}": VALUE for i in range(150)})
            await cluster.kill_all()
            little_memory(monkeypatch, "1MB")
            await cluster.start_all()
            client = await cluster.connect(**PATIENT)
            await until(lambda: all(n.node.admission.shortage for n in cluster.nodes.values()))
            assert len(await client.get_many([f"key:{i}" for i in range(150)])) == 150
            with pytest.raises(ClusterFullError):
                await client.put("new", VALUE)
            await client.delete("key:0")
            assert {n.state for n in (await status_of(cluster, client)).nodes} == {"full"}

    run(scenario())


@pytest.mark.extended
def test_other_nodes_take_writes_that_a_full_node_refuses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    little_memory(monkeypatch, "1GB")

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=4, coordinators=1, settings=THREE) as cluster:
            client = await cluster.connect(**PATIENT)
            small = cluster.nodes["n1"]
            monkeypatch.setattr(small.housekeeping, "_budget", MemoryBudget("1MB"))
            small.housekeeping.check_usage(0.0)
            for number in range(250):
                await client.put(f"key:{number}", VALUE)
            assert (
                small.node.admission.memory.is_critical
                and small.node.admission.shortage == "memory"
            )
            assert small.node.admission.memory.used < 2_000_000
            # The full node accepts the rows that need no more memory, and other nodes the rest.
            shorter = {f"key:{number}": b"short" for number in range(0, 250, 50)}
            await client.put_many(shorter | {f"new:{number}": VALUE for number in range(100)})
            await client.put_many({key: VALUE for key in shorter})
            found = await client.get_many([f"key:{i}" for i in range(250)])
            assert all(one.values == (VALUE,) for one in found.values()) and len(found) == 250

    run_for_real(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("pause_s", [0.0, 0.1], ids=["quick snapshots", "slow snapshots"])
def test_log_is_compacted_before_repeated_overwrites_fill_a_small_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pause_s: float
) -> None:
    """Old log segments are deleted before the disk gets too full for a snapshot."""
    room = small_disk(tmp_path, monkeypatch, pause_s)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            client, node = await cluster.connect(**PATIENT), cluster.nodes["n1"]
            for _ in range(80):
                await client.put_many({f"key:{i}": bytes(20_000) for i in range(50)})
                assert room(node.storage.disk)[0] > 0
            assert node.status()["snapshot"]["generation"] >= 2 and node.status()["lacks"] == ""
            remembered = len(node.node.replica.puts)
            kept = load_puts(node.storage.disk)
            assert 1000 < len(kept) <= remembered
            await cluster.kill_all()
            await cluster.start_all()
            assert len(cluster.nodes["n1"].node.replica.puts) >= len(kept)

    run(scenario())


@pytest.mark.extended
def test_deleting_linearizable_keys_makes_room_on_a_disk_that_they_have_filled(
    tmp_path, monkeypatch
):
    """New keys are refused while a snapshot still fits. Otherwise the log could never shrink."""
    room = small_disk(tmp_path, monkeypatch)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            exact, node = (await cluster.connect(**PATIENT)).exact, cluster.nodes["n1"]
            with pytest.raises(UnavailableError, match="disk"):
                for count in range(400):
                    await exact.put(f"key:{count}", bytes(100_000))
            assert node.status()["lacks"] == "disk"
            assert room(None)[0] > count * 100_000 > 10 * MIB
            for number in range(count // 3):
                await exact.delete(f"key:{number}")
            await until(lambda: node.node.admission.has_capacity)
            for number in range(count // 4):
                await exact.put(f"new:{number}", bytes(100_000))

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("pause_s", [0.0, 0.1], ids=["quick snapshots", "slow snapshots"])
@pytest.mark.parametrize("overwrites_exact", [True, False])
def test_overwrites_never_fill_a_small_disk_that_holds_both_ordinary_and_linearizable_keys(
    tmp_path, monkeypatch, overwrites_exact, pause_s
):
    room = small_disk(tmp_path, monkeypatch, pause_s)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            client, node = await cluster.connect(**PATIENT), cluster.nodes["n1"]
            idle, busy = (client, client.exact) if overwrites_exact else (client.exact, client)
            for number in range(110):
                await idle.put(f"idle:{number}", bytes(100_000))
            for number in range(400):
                await busy.put(f"busy:{number % 10}", bytes(100_000 + number))
                assert room(None)[0] > 0 and node.node.admission.shortage == ""

    run(scenario())


@pytest.mark.extended
def test_node_restarted_on_a_full_disk_frees_space_by_deleting_its_obsolete_paxos_log(
    tmp_path, monkeypatch
):
    room = small_disk(tmp_path, monkeypatch)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            client, registers = await cluster.connect(**PATIENT), cluster.nodes["n1"]._registers
            for number in range(60):
                await client.exact.put(f"key:{number % 20}", bytes(100_000 + number))
            with monkeypatch.context() as patch:
                patch.setattr(Store, "release_log", lambda store: 0)
                await registers.snapshots.take(registers.log)
            await cluster.kill_node("n1")
            (tmp_path / "other").write_bytes(bytes(room(None)[0] - MIB))  # no snapshot fits
            await cluster.start_all()
            await asyncio.sleep(3)
            await client.put("key", VALUE)
            await cluster.kill_node("n1")
            await cluster.start_all()
            await asyncio.sleep(3)
            assert (await client.exact.get("key:19")).value == bytes(100_059)

    run(scenario())


def test_free_space_check_during_shutdown_does_not_fail_on_the_closed_paxos_log(tmp_path):
    """The last appends of ordinary keys may end later, and each can trigger a check."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=ONE) as cluster:
            node = cluster.nodes["n1"]
            drain = node.log.drain

            async def drain_slowly() -> None:
                await asyncio.sleep(1)
                node.log.on_logged(node.housekeeping.trusted_bytes + 1)
                await drain()

            node.log.drain = drain_slowly
            await node.close()

    run(scenario())


def test_saved_deduplication_ids_are_loaded_unless_their_file_is_damaged(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    puts = {b"%016d" % i: b"%038d" % i for i in range(1000)}
    assert load_puts(disk) == {}
    save_puts(disk, puts)
    assert load_puts(disk) == puts
    content = bytearray((tmp_path / "PUTS").read_bytes())
    content[100] ^= 1
    (tmp_path / "PUTS").write_bytes(content)
    assert load_puts(disk) == {}, "a damaged file should be ignored entirely"


# ---- resource limits


@pytest.mark.parametrize(
    ("groups", "limits", "wanted"),
    [
        ("0::/pod/box\n", {"pod/box/cpu.max": "max 100000\n", "pod/cpu.max": "350000 100000"}, 3),
        ("0::/\n", {"cpu.max": "50000 100000\n"}, 1),
        (
            "4:cpu,cpuacct:/box\n",
            {"cpu/box/cpu.cfs_quota_us": "400000\n", "cpu/box/cpu.cfs_period_us": "100000\n"},
            4,
        ),
        ("4:cpu:/\n", {"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"}, 8),
        ("", {}, 8),
    ],
)
def test_core_count_respects_container_limits(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    groups: str,
    limits: dict[str, str],
    wanted: int,
) -> None:
    monkeypatch.setattr(memory, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(memory, "OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)), raising=False)
    (tmp_path / "own").write_text(groups)
    for name, text in limits.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(host, "memory", lambda: 2**40)
    assert host.cores() == wanted
    monkeypatch.setattr(host, "memory", lambda: 0)  # unknown
    assert host.cores() == wanted
    monkeypatch.setattr(host, "memory", lambda: 2**30)
    assert host.cores() == min(wanted, 2), "each core needs 0.5 GiB"


def test_default_memory_bound_is_divided_among_nodes_on_a_machine(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv(ENVIRONMENT, raising=False)
    monkeypatch.setattr(host, "memory", lambda: 10**10)
    monkeypatch.setattr(host, "resident", lambda: 10**8)  # the real one depends on earlier tests
    assert [MemoryBudget().bound(nodes) for nodes in (1, 5)] == [5 * 10**9, 10**9]
    assert MemoryBudget("80%").bound(4) == 2 * 10**9
    assert (
        MemoryBudget("2GB").bound(4) == 2 * 10**9 and MemoryBudget("1.5 GiB").bound(1) == 3 * 2**29
    )
    monkeypatch.setenv(ENVIRONMENT, "300 MB")
    assert MemoryBudget().bound(9) == 300 * 10**6
    monkeypatch.delenv(ENVIRONMENT)
    assert MemoryBudget().bound(10**6) > MIN_DATA_BYTES, "the limit should fit an empty node"
    monkeypatch.setattr(host, "memory", lambda: 0)
    assert MemoryBudget().bound(3) == 0


def test_limit_beyond_a_large_machine_leaves_only_room_for_ray_and_a_repair(monkeypatch):
    monkeypatch.setattr("dynamo_ray.server.host.memory", lambda: 26 << 30)
    assert MemoryBudget("16GiB").bound(2) == 10 << 30
    assert not MemoryBudget("10GiB").advice(2) and MemoryBudget("11GiB").advice(2)


@pytest.mark.parametrize(
    ("given", "nodes", "bound", "warns"),
    [
        ("1GiB", 1, 1024, False),
        ("2GiB", 1, 2048, True),
        ("8GiB", 1, 1024, True),
        ("1GiB", 2, 1024, True),
        ("1GiB", 4, 256, True),
        ("50%", 1, 1024, False),
        ("100%", 1, 2048, True),
    ],
)
def test_memory_limit_beyond_the_container_gives_way_to_a_share_with_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, given: str, nodes: int, bound: int, warns: bool
) -> None:
    little_memory(monkeypatch, given)
    monkeypatch.setattr(patching, "MEMORY_BYTES", 2 * 2**30)

    async def scenario() -> dict[str, Any]:
        async with Loopback(tmp_path, nodes, 0, Settings(n=1, r=1, w=1, partitions=4)) as cluster:
            cluster.nodes["n1"].housekeeping.check_usage(0.0)
            return cluster.nodes["n1"].summary()

    status = run(scenario())
    assert status["memory"]["bound"] == int(bound * 2**20)
    assert any("has only 2,048 MiB" in text for text in status["advice"]) == warns


def test_restarting_node_remembers_only_the_put_ids_that_its_share_of_memory_allows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(ENVIRONMENT, raising=False)
    monkeypatch.setattr(recovery, "STEP_BYTES", 1)

    async def scenario() -> int:
        async with Loopback(tmp_path, 4, 1, THREE) as cluster:
            await (await cluster.connect()).put("key", b"", w=3)
            await cluster.kill_node(name := cluster.owners_of(b"key")[0])
            with monkeypatch.context() as patch:
                patch.setattr(recovery_memory, "resident", lambda: MIB)
                patch.setattr(housekeeping.Housekeeping, "check_usage", lambda *_: None)
                return (await cluster.start_node(name, False)).storage.puts.room

    # A quarter of half the machine, a tenth of that, 200 bytes each, in two generations.
    assert run(scenario()) == pytest.approx(patching.MEMORY_BYTES / 8 / 10 / 200 / 2, abs=1)


@pytest.mark.parametrize("limit", ["much", "0", "0%", "120%", "-1GB", "5 XB", "1 GB or so", "5i"])
def test_invalid_memory_limit_is_refused_with_an_example(limit: str) -> None:
    with pytest.raises(ValueError, match="like 2GB or 50%"):
        MemoryBudget(limit)


@pytest.mark.parametrize(
    ("groups", "limits", "least"),
    [
        ("0::/pod/box\n", {"pod/box/memory.max": "max\n", "pod/memory.max": "5000\n"}, 5000),
        ("0::/\n", {"memory.max": "7000\n", "memory.high": "max\n"}, 7000),
        ("0::/pod/box\n", {"pod/box/memory.max": "7000\n", "pod/memory.high": "4000\n"}, 4000),
        ("4:memory:/box\n0::/\n", {"memory/memory.limit_in_bytes": "6000\n"}, 6000),
        ("4:memory:/box\n", {"memory/box/memory.limit_in_bytes": f"{2**63 - 4096}\n"}, None),
        ("", {}, None),
    ],
)
def test_memory_size_respects_container_limits(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    groups: str,
    limits: dict[str, str],
    least: int | None,
) -> None:
    physical = host.os.sysconf("SC_PHYS_PAGES") * host.PAGE
    for name, limit in limits.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(limit)
    (tmp_path / "own").write_text(groups)
    monkeypatch.setattr(memory, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(memory, "OWN_CGROUPS", tmp_path / "own")
    assert host.memory() == (least or physical)


def test_memory_in_use_is_that_of_the_cgroup_which_throttles(tmp_path, monkeypatch):
    files = {"max": "max", "high": "9000", "current": "5000", "stat": "active_file 1000"}
    for name, text in files.items():
        (tmp_path / f"memory.{name}").write_text(text)
    (tmp_path / "own").write_text("0::/\n")
    monkeypatch.setattr(memory, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(memory, "OWN_CGROUPS", tmp_path / "own")
    assert memory.used() == 4000


@pytest.mark.parametrize(("gib", "nodes"), [(4, 1), (64, 1), (64, 3), (1024, 8)])
def test_recommended_limit_leaves_a_quarter_for_repairs_and_a_gib_for_ray(monkeypatch, gib, nodes):
    monkeypatch.setattr(host, "memory", lambda: gib * 2**30)
    budget = MemoryBudget("9000GB")
    recommended = budget.advice(nodes)[0].split("at most ")[1].split()[0]
    assert MemoryBudget(recommended).advice(nodes) == []
    for bound in budget.bound(nodes), MemoryBudget(recommended).bound(nodes):
        assert 0.99 * (gib - 1) < 1.25 * nodes * bound / 2**30 <= gib - 1
