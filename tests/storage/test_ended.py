"""Tests that a log is trusted on another machine if it was synced after its process was killed."""

import pytest

from dynamo_ray.storage.errors import SyncFailedError, WriteFailedError
from dynamo_ray.storage.markers import ENDED, mark_ended, sync_log
from tests.storage.disks import MemoryDisk
from tests.storage.stores import (
    PARTITIONS,
    RANDOM8,
    held,
    looked_at,
    record,
    recovered,
    replayed,
    started,
)

RECORDS = [record(n) for n in range(20)]
EVERY = frozenset(range(PARTITIONS))


def killed(**changes: object) -> MemoryDisk:
    """Return the disk of a node that was killed after syncing only part of its records."""
    disk = MemoryDisk()
    store = started(disk, segment_bytes=300, **changes)
    for n, one in enumerate(RECORDS):
        store.append([one])
        if n == 12:
            store.sync()
    return disk.killed()


def on_another_machine(disk: MemoryDisk) -> MemoryDisk:
    """Return a copy of the disk with only its durable data, as another machine would see it."""
    return disk.unplugged("synced", "synced")


def test_recovery_after_a_reboot_trusts_a_killed_nodes_log_if_the_watchdog_fsynced_it() -> None:
    disk = killed()
    mark_ended(disk, sync_log(disk))
    found = looked_at(on_another_machine(disk), boot_id="boot 2")
    assert found.complete and found.doubted == frozenset()
    assert held(found) == replayed(RECORDS)


def test_recovery_after_a_reboot_assumes_data_loss_if_a_killed_nodes_log_was_not_fsynced() -> None:
    assert looked_at(on_another_machine(killed()), boot_id="boot 2").doubted == EVERY


def test_log_is_not_marked_as_fsynced_if_the_fsync_fails() -> None:
    disk = killed()
    disk.refuses_to_sync = True
    with pytest.raises(SyncFailedError):
        mark_ended(disk, sync_log(disk))
    assert not disk.exists(ENDED)


def test_recovery_assumes_data_loss_after_a_failed_fsync_even_if_the_page_cache_survived() -> None:
    """The kernel reports a failed fsync only once, so the fsync at the next start would succeed."""
    for durability in ("written", "synced"):
        disk = killed(durability=durability)
        disk.refuses_to_sync = True
        with pytest.raises(SyncFailedError):
            sync_log(disk)
        assert looked_at(disk.killed(), durability=durability).doubted == EVERY


def test_recovery_after_a_reboot_assumes_data_loss_if_the_log_grew_since_its_last_fsync() -> None:
    disk = killed()
    mark_ended(disk, sync_log(disk))
    again = started(disk, boot_id="boot 2")
    again.append([record(50)])
    assert looked_at(on_another_machine(disk.killed()), boot_id="boot 3").doubted == EVERY


def test_log_is_not_marked_as_durable_if_a_restarted_node_wrote_to_it_since_it_was_synced() -> None:
    disk = killed()
    synced = sync_log(disk)
    started(disk).append([record(50)])
    left = disk.killed()
    mark_ended(left, synced)
    assert not left.exists(ENDED)


def test_watchdog_does_not_mark_the_log_as_durable_if_the_node_restarts_during_the_fsync(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk = killed()

    def begin_there(path: str) -> None:
        monkeypatch.undo()
        started(disk).append([record(50)])

    monkeypatch.setattr(disk, "sync_dir", begin_there)
    mark_ended(disk, sync_log(disk))
    assert not disk.exists(ENDED)


def test_log_counts_as_incomplete_if_it_is_truncated_after_being_marked_as_fsynced() -> None:
    disk = killed()
    mark_ended(disk, sync_log(disk))
    last = max(name for name in disk.names("") if name.startswith("log-"))
    disk.truncate(last, disk.size(last) - 10)
    assert looked_at(disk, boot_id="boot 2").doubted == EVERY


def test_crash_in_memory_durability_mode_counts_as_data_loss_even_if_the_log_was_fsynced() -> None:
    disk = killed(durability="memory")
    mark_ended(disk, sync_log(disk))
    assert looked_at(disk, boot_id="boot 2", durability="memory").doubted == EVERY


def test_missing_log_is_not_marked_as_durable() -> None:
    disk = MemoryDisk()
    mark_ended(disk, sync_log(disk))
    assert not disk.exists(ENDED)


def test_suspected_data_loss_is_not_forgotten_if_the_node_is_killed_while_its_disk_is_full() -> (
    None
):
    """A node finds a torn log on a full disk and is killed. The log must stay doubted."""
    disk = on_another_machine(killed())
    disk.room = 0
    store, found = recovered(disk, boot_id="boot 2")
    assert found.doubted == EVERY
    with pytest.raises(WriteFailedError):
        store.new_incarnation(2_000, RANDOM8)
    store.passing_incarnation(2_000, RANDOM8)
    left = disk.killed()
    left.room = None  # the process's exit freed some space
    mark_ended(left, sync_log(left), store.earlier_incarnation.hex())
    assert looked_at(left, boot_id="boot 2").doubted == EVERY
    disk.room = None
    store.new_incarnation(3_000, RANDOM8)
    left = disk.killed()
    assert not store.earlier_incarnation
    mark_ended(left, sync_log(left), store.earlier_incarnation.hex())
    assert left.exists(ENDED)
