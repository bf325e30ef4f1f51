"""Tests of when recovery doubts a log: after a failed fsync, a short read, or unlogged writes.

Rule proven-copies.
"""

import pytest

from dynamo_ray.core.settings import Durability
from dynamo_ray.storage.errors import SyncFailedError, WriteFailedError
from dynamo_ray.storage.frames import SEGMENT_BYTES
from dynamo_ray.storage.log import segment_path
from tests.storage.disks import MemoryDisk
from tests.storage.stores import RANDOM8, held, looked_at, record, recovered, replayed, started


class ShortReadDisk(MemoryDisk):
    """A disk that returns 20 bytes too few when the body of a log segment is read."""

    def read(self, path: str, start: int = 0, size: int | None = None) -> bytes:
        content = super().read(path, start, size)
        is_header = size == SEGMENT_BYTES
        return content if is_header or not path.startswith("log-") else content[:-20]


def test_short_read_of_a_log_segment_is_not_taken_for_a_torn_tail() -> None:
    disk = ShortReadDisk()
    started(disk).append([record(n) for n in range(4)])
    before = disk.contents()[segment_path(1)]
    disk.close()
    found = looked_at(disk)
    assert found.suspect and not found.complete
    assert before in disk.contents().values(), "the segment must be kept in full, under any name"


def test_newest_log_segment_is_rewritten_to_a_new_file_after_a_failed_fsync() -> None:
    """A second fsync of the same file would succeed without writing the data that was dropped."""
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(1)])
    disk.refuses_to_sync = True
    with pytest.raises(SyncFailedError):
        store.sync()
    left = disk.killed()
    path = segment_path(1)
    dropped = left.now[path]
    assert not looked_at(left).complete
    started(left)
    assert left.now[path] is not dropped
    found = looked_at(left.unplugged("synced", "synced"), boot_id="boot 2")
    assert held(found) == replayed([record(1)])


def test_failed_fsync_is_remembered_even_on_a_completely_full_disk() -> None:
    """Some file systems report a full disk only at fsync, when no new file can be created."""
    disk = MemoryDisk()
    store = started(disk, durability="synced")
    store.append([record(1)])
    disk.room, disk.takes_names, disk.refuses_to_sync = 0, False, True
    with pytest.raises(SyncFailedError):
        store.sync()
    left = disk.killed()
    assert not looked_at(left, durability="synced").complete
    path = segment_path(1)
    dropped = left.now[path]
    started(left, durability="synced")
    assert left.now[path] is not dropped


@pytest.mark.parametrize("level", Durability)
def test_log_counts_as_complete_after_a_crash_only_if_its_durability_level_guarantees_it(
    level: Durability,
) -> None:
    disk = MemoryDisk()
    store = started(disk, durability=level.name)
    store.append([record(1)])
    store.sync()
    killed, without_power = disk.killed(), disk.unplugged("synced", "synced")
    assert looked_at(killed, durability=level.name).complete == level.survives_process
    found = looked_at(without_power, durability=level.name, boot_id="boot 2")
    assert found.complete == level.survives_power


def test_empty_log_counts_as_incomplete_after_a_kill_in_memory_durability_mode() -> None:
    disk = MemoryDisk()
    assert looked_at(disk.killed(), durability="memory").complete, "no earlier run exists"
    started(disk, durability="memory")
    assert not looked_at(disk.killed(), durability="memory").complete


def test_node_that_acknowledges_before_logging_assumes_data_loss_unless_it_stopped_cleanly() -> (
    None
):
    """At durability `memory`, writes are acknowledged before any of them reaches the log."""
    disk, memory = MemoryDisk(), {"durability": "memory"}
    store = started(disk, **memory)
    store.append([record(1)])
    for _ in range(2):  # the second run writes nothing
        store.close()
        assert looked_at(disk.killed(), **memory).complete
        store = started(disk, **memory)
        assert not looked_at(disk.killed(), **memory).complete


def test_saving_a_new_node_incarnation_fails_on_a_full_disk_and_works_once_space_is_freed() -> None:
    disk = MemoryDisk()
    store, _ = recovered(disk, durability="memory")
    disk.room = 0
    with pytest.raises(WriteFailedError):
        store.new_incarnation(1_000, RANDOM8)
    disk.room = None
    assert store.new_incarnation(1_000, RANDOM8) == store.identity.incarnation
