"""Tests of appending to the log: grouped writes, segments, full disks and failed fsyncs."""

from contextlib import suppress

import pytest

from dynamo_ray.storage import codec
from dynamo_ray.storage import log as logs
from dynamo_ray.storage.codec import Record, columns_of
from dynamo_ray.storage.errors import (
    AppendFailedError,
    RecordTooLargeError,
    SyncFailedError,
    WriteFailedError,
)
from dynamo_ray.storage.frames import SEGMENT_BYTES
from dynamo_ray.storage.log import list_segments, payloads, segment_path
from tests.storage.disks import MemoryDisk, Stopped
from tests.storage.stores import (
    decode_batch,
    held,
    looked_at,
    record,
    recovered,
    replayed,
    started,
)

FIRST = segment_path(1)


def test_group_of_records_is_appended_in_one_write() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    disk.calls.clear()
    store.append([record(n) for n in range(100)])
    assert disk.calls == [f"append {FIRST}"]


def test_log_positions_rise_by_one_and_survive_a_restart() -> None:
    disk = MemoryDisk()
    store = started(disk)
    assert store.position == 0
    assert [store.append([record(n)]) for n in range(3)] == [1, 2, 3]
    assert store.append([]) == 3
    disk.close()
    store = started(disk)
    assert store.position == 3 and store.append([record(3)]) == 4


def test_lent_log_reports_whether_an_append_has_succeeded() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    before, lent = disk.size(FIRST), store.lend_log(1000, 10)
    assert lent is not None and callable(lent.file)
    assert lent.file(b"frame") and disk.size(FIRST) == before + len(b"frame")
    disk.room = 0
    assert not lent.file(b"frame")


def test_large_batch_of_records_is_split_into_frames_but_appended_in_one_write(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(logs, "PAYLOAD_BYTES_MAX", 1000)
    monkeypatch.setattr(logs, "PACKED_BYTES_MAX", 1000)
    records = [record(n, size=n) for n in range(100)]
    parts = list(payloads(columns_of(records)))
    assert [one for _, payload in parts for one in decode_batch(payload)] == records
    assert len(parts) > 5 and all(len(payload) <= 1000 for _, payload in parts)
    disk = MemoryDisk()
    store = started(disk)
    disk.calls.clear()
    assert store.append(records) == len(parts)
    assert [call for call in disk.calls if call.startswith("append")] == [f"append {FIRST}"]
    disk.close()
    found = looked_at(disk)
    assert held(found) == replayed(records) and found.frames == len(parts)


def test_record_over_the_frame_size_gets_its_own_frame(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "PAYLOAD_BYTES_MAX", 1000)
    monkeypatch.setattr(logs, "PACKED_BYTES_MAX", 1000)
    records = [record(0), record(1, size=5000), record(2)]
    assert len(list(payloads(columns_of(records)))) == 3
    monkeypatch.setattr(codec, "COLUMN_BYTES_MAX", 2000)
    disk = MemoryDisk()
    store = started(disk)
    with pytest.raises(RecordTooLargeError):
        store.append(records)
    store.append([record(3)])
    disk.close()
    assert held(looked_at(disk)) == replayed([record(3)])


def test_full_log_segment_is_fsynced_before_the_next_begins() -> None:
    disk = MemoryDisk()
    store = started(disk, segment_bytes=1500)
    assert store.starts_segment
    for n in range(9):
        was_due = store.starts_segment
        before = list_segments(disk)
        store.append([record(n)])
        assert (list_segments(disk) != before) == was_due
        for number in list_segments(disk)[:-1]:
            file = disk.now[segment_path(number)]
            assert file is not None and file.durable == file.content
    assert len(list_segments(disk)) > 2
    disk.close()
    assert held(looked_at(disk)) == replayed(record(n) for n in range(9))


def test_new_log_segment_is_durable_before_its_first_frame() -> None:
    disk = MemoryDisk()
    store = started(disk)
    disk.calls.clear()
    store.append([record(0)])
    assert disk.calls[:3] == [f"write {FIRST}", f"sync {FIRST}", "sync_dir "]
    assert disk.calls[-1] == f"append {FIRST}"
    assert "rename REACHED" in disk.calls


def test_sync_makes_the_log_durable_and_is_free_without_new_records() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    assert store.sync() == 1
    disk.calls.clear()
    assert store.sync() == 1 and disk.calls == []
    store.append([record(1)])
    left = disk.unplugged("synced", "synced")
    assert held(looked_at(left)) == replayed([record(0)])
    store.sync()
    assert held(looked_at(disk.unplugged("synced", "synced"))) == replayed([record(0), record(1)])


def test_records_left_unsynced_by_a_killed_process_are_fsynced_at_startup() -> None:
    # Otherwise a run at durability `synced` would trust records that were never made durable.
    disk = MemoryDisk()
    started(disk).append([record(0)])
    disk = disk.killed()
    started(disk, durability="synced")
    left = disk.unplugged("synced", "synced")
    found = looked_at(left, durability="synced", boot_id="boot 2")
    assert held(found) == replayed([record(0)]) and found.complete


# ---- the disk is full


@pytest.mark.extended
def test_partial_append_on_a_full_disk_is_truncated() -> None:
    whole = MemoryDisk()
    store = started(whole)
    store.append([record(0)])
    before = whole.size(FIRST)
    store.append([record(1)])
    for room in range(whole.size(FIRST) - before):
        disk = MemoryDisk()
        store = started(disk)
        store.append([record(0)])
        disk.room = room
        with pytest.raises(AppendFailedError, match="nothing was written") as failed:
            store.append([record(1)])
        assert failed.value.cut_back
        assert disk.size(FIRST) == before and store.position == 1
        assert held(looked_at(disk.killed())) == replayed([record(0)])
        disk.room = None
        assert store.append([record(2)]) == 2
        found = looked_at(disk.killed())
        assert held(found) == replayed([record(0), record(2)]) and found.torn_bytes == 0


def test_log_segment_is_abandoned_if_it_cannot_be_truncated() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    disk.room, disk.truncate_fails = 100, True
    with pytest.raises(AppendFailedError, match="parts may have been written") as failed:
        store.append([record(1)])
    assert not failed.value.cut_back
    torn = looked_at(disk.killed())
    assert held(torn) == replayed([record(0)]) and torn.torn_bytes == 100
    disk.room, disk.truncate_fails = None, False
    store.append([record(2)])
    assert list_segments(disk) == [1, 2, 3]
    found = looked_at(disk.killed())
    assert held(found) == replayed([record(0), record(2)])
    assert found.complete and not found.suspect


class WritesThenFailsDisk(MemoryDisk):
    """A disk whose appends write all their data and then raise an error, while `fails` is set."""

    fails = False

    def append(self, path: str, content: bytes) -> None:
        super().append(path, content)
        if self.fails:
            raise WriteFailedError(path, 0, "input/output error")


def test_record_of_a_failed_append_is_not_recovered_once_a_later_append_succeeds() -> None:
    disk = WritesThenFailsDisk()
    store = started(disk)
    store.append([record(0)])
    disk.fails = disk.truncate_fails = True
    with pytest.raises(AppendFailedError) as failed:
        store.append([record(1)])
    assert not failed.value.cut_back, "the record may still be recovered after a crash"
    assert held(looked_at(disk.killed())) == replayed([record(0), record(1)])
    disk.fails = disk.truncate_fails = False
    assert store.append([record(2)]) == 2
    found = looked_at(disk.killed())
    assert held(found) == replayed([record(0), record(2)]), "the failed append was recovered"
    assert found.complete and found.position == 2


def test_log_accepts_records_again_once_a_full_disk_has_space() -> None:
    disk = MemoryDisk()
    store = started(disk)
    for room in range(0, 400, 10):
        disk.room = room
        with pytest.raises(AppendFailedError) as failed:
            store.append([record(room)])
        assert failed.value.cut_back
        assert held(looked_at(disk.killed())) == {}
    disk.room = None
    store.append([record(1)])
    store.append([record(2)])
    found = looked_at(disk.killed())
    assert {b"key 1", b"key 2"} <= set(held(found)) and not found.suspect


# ---- a failed fsync


def test_log_refuses_all_writes_after_a_failed_fsync() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    disk.refuses_to_sync = True
    with pytest.raises(SyncFailedError, match="start the node again"):
        store.sync()
    disk.refuses_to_sync = False
    disk.calls.clear()
    for call in (store.sync, lambda: store.append([record(1)]), lambda: store.proved([1])):
        with pytest.raises(SyncFailedError):
            call()
    with pytest.raises(SyncFailedError):
        store.new_incarnation(5, b"5" * 8)
    store.close()
    assert disk.calls == []


def test_failed_fsync_leaves_all_partitions_flagged_incomplete_until_rebuilt() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    disk.refuses_to_sync = True
    with pytest.raises(SyncFailedError):
        store.sync()
    disk = disk.killed()
    store = started(disk)
    assert store.doubted == frozenset(range(8)), "the kernel may have dropped unwritten pages"
    disk = disk.killed()
    store = started(disk)
    assert store.doubted == frozenset(range(8)), "no partition has been proved yet"
    store.proved(range(1, 8))
    disk = disk.killed()
    assert looked_at(disk).doubted == {0}


def test_incomplete_partitions_stay_flagged_after_restart_until_rebuilt() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.doubt({1, 3})
    store.doubt({3})
    disk = disk.killed()
    store = started(disk)
    assert store.doubted == {1, 3}
    store.proved({1})
    disk = disk.killed()
    assert looked_at(disk).doubted == {3}


def test_failed_fsync_of_a_new_segment_stops_the_log() -> None:
    disk = MemoryDisk()
    store = started(disk)
    disk.refuses_to_sync = True
    with pytest.raises(SyncFailedError):
        store.append([record(0)])
    disk.refuses_to_sync = False
    with pytest.raises(SyncFailedError):
        store.append([record(0)])


# ---- deleting old segments


def test_only_older_segments_covered_by_a_snapshot_are_deleted() -> None:
    disk = MemoryDisk()
    store = started(disk, segment_bytes=1000)
    for n in range(8):
        store.append([record(n)])
    assert store.cut_log() == 0, "there is no snapshot"
    writer = store.begin_snapshot()
    for n in range(8):
        writer.write(n, [record(n)])
    assert store.cut_log() == 0, "the snapshot is not finished"
    store.append([record(8)])
    writer.finish()
    before = list_segments(disk)
    assert store.cut_log(through=3) == 1
    assert store.cut_log() == len(before) - 2
    assert list_segments(disk) == before[-1:]
    disk.close()
    assert held(looked_at(disk)) == replayed(record(n) for n in range(9))


def test_interrupted_segment_deletion_loses_no_record() -> None:
    for stop in range(1, 6):
        disk = MemoryDisk()
        store = started(disk, segment_bytes=600)
        for n in range(6):
            store.append([record(n)])
        writer = store.begin_snapshot()
        for n in range(6):
            writer.write(n, [record(n)])
        writer.finish()
        disk.stop_at = stop
        with suppress(Stopped):
            store.cut_log()
        found = looked_at(disk.killed())
        assert held(found) == replayed(record(n) for n in range(6)) and found.complete


def test_store_counts_the_log_bytes_that_no_finished_snapshot_covers() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(n) for n in range(50)])
    size = store.bytes_since_snapshot
    assert size == disk.size(FIRST) - SEGMENT_BYTES
    disk.close()
    assert started(disk).bytes_since_snapshot == disk.size(FIRST)
    disk.close()
    store = started(disk)
    size = store.bytes_since_snapshot
    store.begin_snapshot().abandon()
    assert store.bytes_since_snapshot == size, "an abandoned snapshot must not lower the count"
    writer = store.begin_snapshot()
    store.append([record(1)])
    assert store.bytes_since_snapshot > size, "an unfinished snapshot must not lower the count"
    grown = store.bytes_since_snapshot - size
    writer.finish()
    assert store.bytes_since_snapshot == grown, "appends during the snapshot must still count"


def test_log_bytes_equals_the_size_of_the_segments_on_disk() -> None:
    disk = MemoryDisk()
    store = started(disk, segment_bytes=600)

    def on_disk() -> int:
        return sum(disk.size(segment_path(number)) for number in list_segments(disk))

    for n in range(9):
        store.append([record(n)])
        assert store.log_bytes == on_disk() > 0
    assert not store.has_covered
    store.begin_snapshot().finish()
    assert store.has_covered and store.cut_log() > 0
    assert store.log_bytes == on_disk() > SEGMENT_BYTES, "the newest segment stays"
    disk.close()
    assert started(disk, segment_bytes=600).log_bytes == on_disk()


def test_freeing_log_space_deletes_all_segments_covered_by_a_snapshot() -> None:
    """Even the newest segment is deleted, because on a full disk no append would start another."""
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(n) for n in range(6)])
    writer = store.begin_snapshot()
    for n in range(6):
        writer.write(n, [record(n)])
    writer.finish()
    assert store.has_covered and store.release_log() == 1
    assert store.log_bytes == disk.size(segment_path(2)) == SEGMENT_BYTES
    assert not store.has_covered and store.release_log() == 0
    store.append([record(1)])
    assert not store.has_covered and store.release_log() == 0
    found = looked_at(disk.killed())
    assert held(found) == replayed(record(n) for n in range(6)) and found.complete


def test_freeing_log_space_keeps_records_appended_after_the_snapshot() -> None:
    disk = MemoryDisk()
    store = started(disk, segment_bytes=600)
    store.append([record(0)])
    writer = store.begin_snapshot()
    writer.write(0, [record(0)])
    writer.finish()
    for n in range(1, 9):
        store.append([record(n)])
    assert len(list_segments(disk)) > 3 and store.release_log() == 1
    found = looked_at(disk.killed())
    assert held(found) == replayed(record(n) for n in range(9)) and found.complete


def test_append_is_refused_until_the_node_has_saved_a_new_incarnation_id() -> None:
    store, _ = recovered(MemoryDisk())
    with pytest.raises(AppendFailedError):
        store.append([Record(0, b"k", b"s", b"")])
