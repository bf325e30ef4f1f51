"""Tests that a directory of an earlier release gets its level before anything new is logged.

Releases 0.1 and 0.2 open a directory whose IDENTITY has no level, and releases before 0.7 one with
a level below 9. Up to 0.11, a node with the file EARLIER and no level does not vote.
"""

from dataclasses import replace
from itertools import count, product

import pytest

from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.errors import AppendFailedError, NewerFormatError, StorageError
from tests.storage.disks import BYTES_LEFT, NAMES_LEFT, MemoryDisk, Stopped
from tests.storage.stores import RANDOM8, held, looked_at, record, recovered, replayed, started

OLD, NEW = [record(0), record(1)], [record(2)]
KINDS = pytest.mark.parametrize(
    "level, has_file", [(0, False), (0, True), (3, False), (3, True), (9, False)]
)


def stored(level, has_file):
    disk = MemoryDisk()
    store = started(disk)
    store.append(OLD)
    store.close()
    identities.save(disk, replace(store.identity, level=level))
    if has_file:
        disk.write("EARLIER", [b"text"])
    return disk.killed().unplugged("written", "written")


def upgrade(disk):
    store = started(disk)
    store.append(NEW)
    store.close()


def check(disk, level, has_file):
    """Check a directory at any point of its upgrade, and that the next start completes that."""
    identity, keys = identities.load(disk), held(looked_at(disk.killed()))
    assert identity.level in (level, 9)
    assert keys == replayed(OLD) or (keys == replayed(OLD + NEW) and identity.level == 9)
    assert identity.level or disk.exists("EARLIER") == has_file
    upgrade(disk)
    assert identities.load(disk).level == 9 and not disk.exists("EARLIER")
    assert held(looked_at(disk)) == replayed(OLD + NEW)


@KINDS
def test_crash_at_any_step(level, has_file):
    for step in count(1):
        disk = stored(level, has_file)
        disk.stop_at = step
        try:
            upgrade(disk)
        except Stopped:
            check(disk.killed(), level, has_file)
            for names, how in product(NAMES_LEFT, BYTES_LEFT):
                check(disk.unplugged(names, how), level, has_file)
        else:
            assert step > 5
            return


@KINDS
def test_full_disk_at_any_step(level, has_file):
    for room in count(0, 7):
        disk = stored(level, has_file)
        disk.room = room
        store, found = recovered(disk)
        assert held(found) == replayed(OLD)
        try:
            store.new_incarnation(1_000, RANDOM8)
        except StorageError:
            assert store.passing_incarnation(1_000, RANDOM8), "it serves reads"
            disk.room = None
            with pytest.raises(AppendFailedError):
                store.append(NEW)
            check(disk.killed(), level, has_file)
            store.new_incarnation(1_000, RANDOM8)
            assert identities.load(disk).level == 9 and not disk.exists("EARLIER")
        else:
            assert room
            return


def test_new_directory_is_refused_by_releases_that_would_misread_it():
    disk = MemoryDisk()
    upgrade(disk)
    assert identities.load(disk).level == 9


def test_higher_level_is_kept_unless_only_a_later_release_can_read_it():
    disk = stored(17, False)
    upgrade(disk)
    assert identities.load(disk).level == 17
    disk = stored(18, False)
    before = disk.contents()
    with pytest.raises(NewerFormatError, match="needs protocol 18"):
        upgrade(disk)
    assert disk.contents() == before
