"""Tests that a recovery can be repeated with the same result, whenever it meets damage.

tests/sim/test_every_sector.py tries all blocks.
"""

from collections.abc import Iterable
from itertools import product
from unittest import mock

import pytest

from dynamo_ray.core.node.disk_check import Bookmarks, Verdict
from dynamo_ray.core.node.disk_history import ANY_PARTITION, Bookmark, DiskHistory, Extent
from dynamo_ray.storage import quarantine
from dynamo_ray.storage.errors import DamagedFileError, WriteFailedError
from dynamo_ray.storage.frames import scan
from dynamo_ray.storage.log import list_segments, segment_path
from dynamo_ray.storage.old_copies.bookmarks import extent_of, load_bookmarks, save_bookmarks
from dynamo_ray.storage.old_copies.verdicts import apply_verdict
from dynamo_ray.storage.repair import repair_store
from dynamo_ray.storage.store import Store
from tests.storage.directories import Directory, KeyRoom, result_of, small_parts
from tests.storage.disks import MemoryDisk, Stopped
from tests.storage.sectors import ONCE, UNREADABLE, WAYS, ZEROED, BadBlock, Fault
from tests.storage.stores import (
    NODE,
    OWNER,
    PARTITIONS,
    RANDOM8,
    held,
    looked_at,
    opening,
    record,
    started,
)

EVERY = frozenset(range(PARTITIONS))


def three_segments() -> MemoryDisk:
    """Return a log whose segments put 8 keys, drop 4 of them, and put 8 more: a frame for each."""
    disk = MemoryDisk()
    dropped = [record(n)._replace(state=None) for n in range(4)]
    for records in map(record, range(8)), dropped, map(record, range(8, 16)):
        store = started(disk)
        for one in records:
            store.append([one])
        store.sync()
        disk.close()
    return disk


def last_frame_of(disk: MemoryDisk, number: int, way: str, after: int = 0) -> Fault:
    """Return damage to the records of a segment's last frame."""
    *_, last = scan(disk.read(segment_path(number)), OWNER.seed, number)
    return Fault(way, segment_path(number), last.end - 100, last.end, after)


def in_passes(disk: MemoryDisk, most: int = 2):
    with small_parts():
        return Store.open(disk, opening()).recover(room=KeyRoom(most))


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("number", "intact"), [(2, 0), (3, 8)])
def test_hole_that_only_a_later_pass_finds_is_reported(way, number, intact) -> None:
    """The hole includes the segment before, because that has no closing frame."""
    disk = three_segments()
    found = in_passes(BadBlock(last_frame_of(disk, number, way, after=1)).put_on(disk))
    assert extent_of(found).intact == {ANY_PARTITION: intact} and found.doubted == EVERY
    assert disk.names(quarantine.FOLDER) == [segment_path(number)]
    assert result_of(looked_at(disk.killed())) == result_of(found)


@pytest.mark.parametrize("most", [2, 100], ids=["several passes", "one pass"])
@pytest.mark.parametrize("is_full", [False, True])
def test_nothing_is_kept_of_a_segment_that_fails_midway(most, is_full) -> None:
    disk = three_segments()
    if is_full:  # it has no room for the quarantine's folder
        disk.make_dir = mock.Mock(side_effect=WriteFailedError("quarantine", 0, "No space left"))
    found = in_passes(BadBlock(last_frame_of(disk, 3, ONCE)).put_on(disk), most)
    assert sorted(held(found)) == [b"key %d" % n for n in range(4, 8)]
    assert found.position == 12 and found.suspect
    assert (3 in list_segments(disk)) == is_full


def test_log_goes_on_with_only_the_readable_segments() -> None:
    disk = three_segments()
    store = Store.open(BadBlock(last_frame_of(disk, 2, ONCE)).put_on(disk), opening())
    with small_parts():
        store.recover()
    assert store.bytes_since_snapshot == sum(disk.size(segment_path(one)) for one in (1, 3))
    store.begin_snapshot().finish()
    assert store.cut_log() == 1


def test_tables_of_an_abandoned_attempt_are_emptied() -> None:
    """The room keeps the tables that it was given, so they would stay in memory."""
    disk, room, tables = three_segments(), KeyRoom(2), []
    room.on_pass_end = lambda maps, share: tables.extend(maps)
    BadBlock(last_frame_of(disk, 2, ONCE, after=1)).put_on(disk)
    with small_parts():
        found = Store.open(disk, opening()).recover(room=room)
    assert sum({id(one): len(one) for one in tables}.values()) == len(held(found)) == 16


@pytest.mark.parametrize("part", ["MANIFEST", ".arrow"])
@pytest.mark.parametrize("way", [ONCE, ZEROED])
def test_snapshot_that_differs_between_passes_is_not_used(part, way) -> None:
    directory = Directory(1, "closed", "written", 1, frames=12)
    faults = directory.faults(directory.start, 1 << 20)
    path = max(one.path for one in faults if one.path.endswith(part))
    faults = [one for one in faults if (one.path, one.way) == (path, way)]
    for fault in faults[0], faults[-1]:
        directory.check_start(fault)


def test_frames_of_a_failed_write_stay_out_beside_an_unreadable_segment() -> None:
    store = started(disk := MemoryDisk())
    for n in range(6):
        store.append([record(n)])
    whole = disk.read(path := segment_path(1))
    disk.truncate(path, next(scan(whole, OWNER.seed, 1)).end)
    for n in 8, 9:
        disk.close()
        started(disk).append([record(n)])
    disk.write(path, [whole])  # its frames 2 to 6 are now beyond its end
    disk.close()
    found = in_passes(BadBlock(Fault(UNREADABLE, segment_path(2), 0, 1)).put_on(disk))
    assert b"key 5" not in held(found)
    assert result_of(looked_at(disk.killed())) == result_of(found)


def with_failed_write(later_segments: int) -> MemoryDisk:
    """Return a log whose first segment ends with the frames 3 and 4 of a failed write.

    The second segment has these positions too, and removes the key 0.
    """
    store = started(disk := MemoryDisk())
    for n in range(4):
        store.append([record(n)])
    whole = disk.read(path := segment_path(1))
    disk.truncate(path, list(scan(whole, OWNER.seed, 1))[1].end)
    removal = record(0)._replace(state=None)
    for records in [[removal, record(7)], [record(9)]][:later_segments]:
        disk.close()
        store = started(disk)
        for one in records:
            store.append([one])
    disk.write(path, [whole])
    return disk.killed()


@pytest.mark.parametrize("later_segments", [1, 2])
@pytest.mark.parametrize("way", [UNREADABLE, ZEROED, "missing"])
def test_frames_of_a_failed_write_hide_no_lost_segment(way, later_segments) -> None:
    disk, path = with_failed_write(later_segments), segment_path(2)
    if way == "missing":
        disk.remove(path)
    else:
        BadBlock(Fault(way, path, 0, disk.size(path))).put_on(disk)
    found = in_passes(disk)
    assert extent_of(found).lacking(3, EVERY) == found.doubted == EVERY
    assert result_of(looked_at(disk.killed())) == result_of(found)


def test_first_frame_ends_the_segment_before_it_if_the_header_is_damaged() -> None:
    disk = with_failed_write(2)
    whole = looked_at(disk.killed())
    found = in_passes(BadBlock(Fault(ZEROED, segment_path(2), 0, 8)).put_on(disk))
    assert result_of(found) == result_of(whole) and not found.doubted


def test_closed_segment_is_intact_although_the_next_is_lost() -> None:
    disk = MemoryDisk()
    for n in range(3):
        (store := started(disk)).append([record(n)])
        store.close()
    disk.remove(segment_path(2))
    assert looked_at(disk).intact == {ANY_PARTITION: 2}


def test_segment_whose_creation_was_interrupted_is_no_loss() -> None:
    started(disk := MemoryDisk()).append([record(1)])
    disk.write(segment_path(2), [b""])
    disk.close()
    started(disk).append([record(2)])
    found = looked_at(disk.killed())
    assert list_segments(disk) == [1, 2, 3] and not found.damages and not found.intact


def test_snapshot_ends_the_doubt_about_a_failed_write() -> None:
    (disk := with_failed_write(2)).remove(segment_path(2))
    repair_store(disk, opening(), RANDOM8, lambda columns: ())
    assert not looked_at(disk).intact


def with_verdict(disk: MemoryDisk) -> MemoryDisk:
    history = DiskHistory(7, False, {5: Extent()}).checked(0)
    save_bookmarks(disk, Bookmarks(history, verdict=Verdict(False, frozenset({0}), keep_after=12)))
    return disk


def lacking_after_the_verdict(disk: MemoryDisk) -> frozenset[int]:
    apply_verdict(disk, MemoryDisk, opening(), RANDOM8)
    state = load_bookmarks(disk)
    assert state.verdict is None
    history = state.history.limited_to(extent_of(looked_at(disk)))
    return history.lacking(Bookmark(NODE, 1, 12, 0, 7), EVERY)


def test_verdict_without_further_damage_is_final() -> None:
    assert not lacking_after_the_verdict(disk := with_verdict(three_segments()))
    assert min(list_segments(disk)) > 3


def test_hole_that_a_verdicts_recovery_finds_is_checked_again() -> None:
    disk = with_verdict(three_segments())
    BadBlock(last_frame_of(disk, 2, ZEROED)).put_on(disk)
    assert lacking_after_the_verdict(disk) == {3}
    assert 3 in list_segments(disk), "the next verdict needs the latest records"


def test_loss_that_a_verdicts_recovery_finds_is_doubted_after_its_snapshot() -> None:
    disk = with_verdict(three_segments())
    BadBlock(last_frame_of(disk, 3, ZEROED)).put_on(disk)
    apply_verdict(disk, MemoryDisk, opening(), RANDOM8)
    assert looked_at(disk).doubted == {0, 7}


@pytest.mark.extended
def test_hole_that_a_verdicts_recovery_finds_survives_every_interruption() -> None:
    disk = with_verdict(three_segments())
    BadBlock(last_frame_of(disk, 2, ZEROED)).put_on(disk)
    apply_verdict(whole := disk.killed(), MemoryDisk, opening(), RANDOM8)
    for step in range(1, whole.changes + 1):
        (stopped := disk.killed()).stop_at = step
        with pytest.raises(Stopped):
            apply_verdict(stopped, MemoryDisk, opening(), RANDOM8)
        for left in stopped.killed(), stopped.unplugged("synced", "synced"):
            assert lacking_after_the_verdict(left) == {3}, whole.calls[step - 1]


def test_repair_hides_no_hole_that_it_cannot_record() -> None:
    disk = with_verdict(three_segments())
    disk.write("BOOKMARKS", [b"damaged"])
    repair_store(disk.killed(), opening(), RANDOM8, lambda columns: ())
    BadBlock(last_frame_of(disk, 2, ZEROED)).put_on(disk)
    with pytest.raises(DamagedFileError, match="start the node instead"):
        repair_store(disk, opening(), RANDOM8, lambda columns: ())
    assert looked_at(disk).intact == {3: 11}


def test_start_that_begins_a_segment_does_not_hide_the_loss_of_the_last_one() -> None:
    directory = Directory(7, "closed", "memory", 2)
    disk = directory.disk.killed()
    disk.remove(segment_path(list_segments(disk)[-1]))
    found = directory.start(disk)
    assert found.intact and directory.look(disk.killed()).intact == found.intact


def take_snapshot(store: Store, keys: int) -> None:
    snapshot, records = store.begin_snapshot(), [*map(record, range(keys))]
    for partition in range(PARTITIONS):
        snapshot.write(partition, [one for one in records if one.partition == partition])
    snapshot.finish()


def after_steps(durability: str, steps: Iterable[str]) -> MemoryDisk:
    """Return the disk of a node that has taken these steps, has put one more key, and is killed."""
    store, keys = started(disk := MemoryDisk(), durability=durability), 0
    for step in ("put", *steps, "put"):
        if step == "put":
            store.append([record(keys)])
            keys += 1
        elif step == "snapshot":
            take_snapshot(store, keys)
        elif step == "release":
            store.release_log()
        else:
            store.close()
            store = started(disk, durability=durability)
    store.sync()
    return disk.killed()


@pytest.mark.parametrize("durability", ["memory", "written"])
def test_each_recovery_notices_a_lost_last_segment_whatever_came_before(durability) -> None:
    for steps in product(("put", "snapshot", "release", "restart"), repeat=3):
        whole = after_steps(durability, steps)
        assert not looked_at(whole.killed(), durability=durability).suspect, steps
        last = list_segments(whole)[-1]
        for is_emptied, has_torn_successor in product((False, True), repeat=2):
            disk, path = whole.killed(), segment_path(last)
            disk.truncate(path, 0) if is_emptied else disk.remove(path)
            if has_torn_successor:
                disk.write(segment_path(last + 1), [b""])
            for attempt in 1, 2:
                case = steps, is_emptied, has_torn_successor, attempt
                assert looked_at(disk, durability=durability).doubted == EVERY, case
                disk = disk.killed()


def test_start_keeps_the_hole_of_an_emptied_last_segment_if_the_recorded_end_is_lost() -> None:
    store = started(disk := MemoryDisk(), durability="memory")
    store.append([record(0)])
    store.begin_snapshot()  # this ends the segment
    store.append([record(1)])
    store.sync()
    disk = disk.killed()
    disk.truncate(segment_path(list_segments(disk)[-1]), 0)
    disk.write("REACHED", [b"x"])
    store = Store.open(disk, opening(durability="memory"))
    found = store.recover()
    store.new_incarnation(2000, RANDOM8)
    assert result_of(looked_at(disk.killed(), durability="memory")) == result_of(found)


def test_recorded_segment_that_was_cut_before_its_successor_was_recorded_is_no_loss() -> None:
    store = started(disk := MemoryDisk())
    store.append([record(0)])
    take_snapshot(store, 1)
    store.release_log()
    recorded = disk.read("REACHED")
    started(disk := disk.killed(), durability="memory")  # this begins a segment
    disk.write("REACHED", [recorded])
    disk = disk.killed()
    assert started(disk).cut_log() == 1
    assert not looked_at(disk.killed()).damages
