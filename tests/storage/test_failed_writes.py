"""Tests that the frames of a failed write bring no deleted key back when a later segment is lost.

Each case has a segment that could not be truncated. Its leftover frames all hold the key `DELETED`.
"""

from collections.abc import Iterator
from itertools import product

import pytest

from dynamo_ray.core.node.disk_check import Bookmarks, Verdict
from dynamo_ray.core.node.disk_history import DiskHistory, Extent
from dynamo_ray.storage.frames import SEGMENT_BYTES
from dynamo_ray.storage.log import list_segments, segment_path
from dynamo_ray.storage.old_copies.bookmarks import extent_of, save_bookmarks
from dynamo_ray.storage.old_copies.verdicts import apply_verdict
from tests.storage.directories import fail_to_append
from tests.storage.disks import MemoryDisk, Stopped
from tests.storage.sectors import CUT_OFF, UNREADABLE, ZEROED, BadBlock, Fault
from tests.storage.stores import RANDOM8, held, looked_at, opening, record, started

DELETED, DELETED_AT = record(0), 3  # the position 3 is the first after the failed write
ITS_PARTITION = frozenset({DELETED.partition})
LOSSES = {
    "missing": None,
    "empty": (CUT_OFF, 0, None),
    "cut in the header": (CUT_OFF, SEGMENT_BYTES - 1, None),
    "cut after the header": (CUT_OFF, SEGMENT_BYTES, None),
    "zeroed": (ZEROED, 0, None),
    "zeroed into the first frame": (ZEROED, 0, SEGMENT_BYTES + 8),
    "unreadable": (UNREADABLE, 0, None),
}


def other(position: int):
    """Return the record for a position. It is in the partition of `DELETED`."""
    return record(position)._replace(partition=DELETED.partition)


def with_leftovers(
    leftovers: int, is_torn: bool, frames: int, restarts: bool, is_earlier: bool = False
) -> MemoryDisk:
    """Return a log in which so many `frames` follow a failed write, and one more if it `restarts`.

    An earlier release wrote these frames to the very next segment, as after a restart.
    """
    store = started(disk := MemoryDisk())
    store.append([DELETED])
    store.append([other(2)])
    before = disk.killed()
    fail_to_append(store, disk, [DELETED] * (leftovers + is_torn), is_torn)
    first_segment = disk.read(segment_path(1))
    if is_earlier:
        store = started(disk := before)
    store.append([DELETED._replace(state=None)])
    for _ in range(frames - 1):
        store.append([other(store.position + 1)])
    disk.write(segment_path(1), [first_segment])
    if restarts:
        store = started(disk := disk.killed())
        store.append([other(store.position + 1)])
    return disk.killed()


def after_loss(whole: MemoryDisk, number: int, loss: str) -> MemoryDisk:
    disk, path = whole.killed(), segment_path(number)
    if (how := LOSSES[loss]) is None:
        disk.remove(path)
        return disk
    (way, start, end), size = how, disk.size(path)
    return BadBlock(Fault(way, path, start, min(end or size, size))).put_on(disk)


def each_loss() -> Iterator[tuple[tuple, MemoryDisk]]:
    for made in product((1, 2, 3), (False, True), (1, 2, 3), (False, True)):
        whole = with_leftovers(*made)
        assert not looked_at(whole.killed()).damages
        for number, loss in product(list_segments(whole)[1:], LOSSES):
            yield (*made, number, loss), after_loss(whole, number, loss)


def is_back_unnoticed(disk: MemoryDisk) -> bool:
    found = looked_at(disk)
    return DELETED.key in held(found) and not extent_of(found).lacking(DELETED_AT, ITS_PARTITION)


def keys_after_verdict(disk: MemoryDisk, keep_after: int) -> set[bytes]:
    verdict = Verdict(False, ITS_PARTITION, keep_after)
    save_bookmarks(disk, Bookmarks(DiskHistory(7, False, {5: Extent()}), verdict=verdict))
    apply_verdict(disk, MemoryDisk, opening(), RANDOM8)
    return set(held(looked_at(disk)))


def test_leftovers_hide_no_loss_of_a_segment() -> None:
    assert not [case for case, disk in each_loss() if is_back_unnoticed(disk)]


def test_verdict_keeps_no_leftovers() -> None:
    back = [case for case, disk in each_loss() if DELETED.key in keys_after_verdict(disk, 3)]
    assert not back


@pytest.mark.parametrize("loss", LOSSES)
def test_leftovers_of_an_earlier_release_that_reach_into_a_later_segment_are_noticed(loss) -> None:
    for leftovers, frames in (2, 1), (3, 1), (3, 2):
        whole = with_leftovers(leftovers, False, frames, restarts=True, is_earlier=True)
        assert not looked_at(whole.killed()).damages
        assert not is_back_unnoticed(after_loss(whole, 2, loss))
        keys = keys_after_verdict(after_loss(whole, 2, loss), DELETED_AT)
        assert DELETED.key not in keys and other(DELETED_AT + frames).key in keys


@pytest.mark.parametrize("loss", LOSSES)
def test_verdict_keeps_no_leftovers_of_an_earlier_release_before_a_partial_frame(loss) -> None:
    whole = with_leftovers(2, True, 3, restarts=True, is_earlier=True)
    keys = keys_after_verdict(after_loss(whole, 2, loss), DELETED_AT)
    assert DELETED.key not in keys and other(6).key in keys


def test_verdict_keeps_the_later_records_before_a_lost_segment() -> None:
    disk = MemoryDisk()
    for positions in (1, 2), (3,), (4,):
        store = started(disk := disk.killed())
        for position in positions:
            store.append([other(position)])
    assert keys_after_verdict(after_loss(disk, 2, "missing"), 1) == {b"key 2", b"key 4"}


def test_verdict_keeps_the_later_records_before_a_failed_write() -> None:
    whole = with_leftovers(2, True, 1, restarts=False)
    assert keys_after_verdict(whole.killed(), 1) == {b"key 2"}
    assert keys_after_verdict(after_loss(whole, 2, "missing"), 0) == {b"key 2"}


def test_crash_after_a_failed_write_is_no_damage() -> None:
    for step, is_torn in product(range(1, 100), (False, True)):
        store = started(disk := MemoryDisk(), durability="synced")
        store.append([other(1)])
        store.sync()
        fail_to_append(store, disk, [DELETED] * 2, is_torn)
        disk.stop_at = step
        try:
            store.append([other(2)])
            return
        except Stopped:
            pass
        losses = product(("synced", "written"), ("synced", "half", "zeros"))
        for left in disk.killed(), *(disk.unplugged(*how) for how in losses):
            for boot_id in "boot 2", "boot 3":  # the second start finds a later segment
                found = looked_at(left.killed(), durability="synced", boot_id=boot_id)
                assert not found.damages and b"key 1" in held(found), disk.calls[-1]
                started(left, durability="synced", boot_id=boot_id).append([record(9)])
                left = left.killed()
    raise AssertionError("the append does not end")
