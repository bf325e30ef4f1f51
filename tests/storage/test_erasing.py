"""Crashes an erasure at each of its changes of the disk (rule erased-values)."""

from contextlib import suppress
from itertools import count, product

import pytest

from dynamo_ray.storage import quarantine
from dynamo_ray.storage.codec import Record
from dynamo_ray.storage.log import list_segments, segment_path
from dynamo_ray.storage.puts import load_puts, save_puts
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.repair import take_snapshot
from dynamo_ray.storage.store import Store
from tests.storage.disks import NAMES_LEFT, MemoryDisk, Stopped
from tests.storage.stores import RANDOM8, held, record, recovered, replayed, started

SECRET = b"a deleted value"
IN_SNAPSHOT = [record(0), Record(1, b"first", SECRET, b"")]
IN_LOG = [record(2), Record(3, b"second", SECRET, b"")]
DELETES = [Record(1, b"first", None, b""), Record(3, b"second", None, b"")]
EXPECTED = replayed([*IN_SNAPSHOT, *IN_LOG, *DELETES])
PUTS = {b"p" * 16: b"d" * 38}


def restarted(disk: MemoryDisk, boot: int) -> tuple[Store, Recovery]:
    store, found = recovered(disk, durability="synced", boot_id=f"boot {boot}")
    store.new_incarnation(1000, RANDOM8)
    return store, found


def used_disk() -> MemoryDisk:
    """Return a disk with SECRET in a snapshot, in the log, and in a copy of that log."""
    store = started(disk := MemoryDisk(), durability="synced")
    store.append(IN_SNAPSHOT)
    store.close()
    store, found = restarted(disk, 1)
    take_snapshot(store, found)
    for records in IN_LOG, DELETES:
        store.append(records)
    store.sync()
    newest = segment_path(list_segments(disk)[-1])
    disk.write(f"{newest}.new", [disk.read(newest)])
    return disk.unplugged("written", "written")


def erase(disk: MemoryDisk, store: Store, found: Recovery) -> None:
    quarantine.move_unfinished_segments(disk)
    take_snapshot(store, found)
    save_puts(disk, PUTS)
    store.release_log()
    store.finish_erasure()
    quarantine.sweep(disk, 0, None, True, keep_ms=0)


def has_secret(disk: MemoryDisk) -> bool:
    return any(SECRET in content for content in disk.contents().values())


@pytest.mark.extended
def test_crash_at_any_step_of_an_erasure_loses_nothing() -> None:
    for step in count(1):
        store, found = restarted(disk := used_disk(), 2)
        logs, disk.stop_at = list_segments(disk), step
        with suppress(Stopped):
            erase(disk, store, found)
        for names, how in product(NAMES_LEFT, ("synced", "written", "half")):
            left = disk.unplugged(names, how)
            store, found = restarted(left, 3)
            assert held(found) == EXPECTED and not found.doubted, (step, names, how)
            assert load_puts(left) == PUTS or {*logs} <= {*list_segments(left)}
            erase(left, store, found)
            assert not has_secret(left), (step, names, how)
        if disk.stop_at:
            break
    assert step > 20


def test_power_loss_after_an_erasure_brings_back_no_file() -> None:
    store, found = restarted(disk := used_disk(), 2)
    assert has_secret(disk)
    erase(disk, store, found)
    assert not has_secret(disk.unplugged("synced", "synced"))
