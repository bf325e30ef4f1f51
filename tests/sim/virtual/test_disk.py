"""Tests of the simulated disk: what survives a crash or power loss, and how writes fail."""

from random import Random

import pytest

from dynamo_ray.sim.virtual.disk import SimulatedDisk
from dynamo_ray.storage.errors import WriteFailedError


def test_power_loss_keeps_synced_bytes_and_a_random_prefix_of_unsynced_ones() -> None:
    kept = set()
    for seed in range(50):
        disk = SimulatedDisk("n1", Random(seed))
        disk.write("log", [b"synced"])
        disk.sync("log")
        disk.sync_dir("")
        disk.append("log", b"+rest")
        disk.write("new", [b"never synced"])
        disk.lose_power()
        kept.add(disk.read("log"))
        assert disk.read("log").startswith(b"synced")
        assert not disk.exists("new") or b"never synced".startswith(disk.read("new"))
    assert kept == {b"synced+rest"[:size] for size in range(6, 12)}


def test_power_loss_after_a_truncation_keeps_the_synced_bytes_that_were_not_cut_off() -> None:
    kept = set()
    for seed in range(20):
        disk = SimulatedDisk("n1", Random(seed))
        disk.write("log", [b"synced+torn"])
        disk.sync("log")
        disk.sync_dir("")
        disk.truncate("log", 6)
        disk.lose_power()
        kept.add(disk.read("log"))
    assert kept == {b"synced", b"synced+torn"}


def test_simulated_disk_keeps_unsynced_writes_when_the_process_exits() -> None:
    disk = SimulatedDisk("n1", Random(1))
    disk.lock("LOCK")
    disk.write("log", [b"not synced"])
    disk.end_process()
    disk.lock("LOCK")
    assert disk.read("log") == b"not synced"


def test_rename_is_atomic_across_a_power_loss() -> None:
    for seed in range(20):
        disk = SimulatedDisk("n1", Random(seed))
        disk.write("old", [b"x"])
        disk.sync("old")
        disk.sync_dir("")
        disk.rename("old", "new")
        disk.lose_power()
        assert disk.names("") in (["old"], ["new"])


def test_full_disk_writes_partially_and_reports_the_bytes_written() -> None:
    disk = SimulatedDisk("n1", Random(3))
    disk.write("log", [b""])
    disk.room = 4
    with pytest.raises(WriteFailedError) as raised:
        disk.append("log", b"ten bytes.")
    assert disk.size("log") == raised.value.written == 4
    disk.truncate("log", 0)
    assert disk.size("log") == 0
