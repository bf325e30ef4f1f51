"""Tests that the folder `quarantine` does not grow with age."""

from pathlib import Path

from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.quarantine import FOLDER, KEEP_MS, copy, sweep


def test_each_file_stays_for_a_week_and_until_the_data_is_rebuilt(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    copy(disk, "first", b"x")
    assert sweep(disk, 0, None, True) == []
    copy(disk, "second", b"x")
    assert sweep(disk, KEEP_MS, None, False) == []
    assert sweep(disk, KEEP_MS, None, True) == ["first"]
    assert sweep(disk, 2 * KEEP_MS, None, True) == ["second"]
    assert not disk.exists(FOLDER)


def test_files_stay_only_as_long_as_the_caller_says(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    copy(disk, "first", b"x")
    assert sweep(disk, 0, None, False, keep_ms=0) == []
    assert sweep(disk, 0, None, True, keep_ms=0) == ["first"]


def test_files_go_at_once_if_their_space_is_needed(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    copy(disk, "large", bytes(100))
    assert sweep(disk, 0, 100, False) == []
    assert sweep(disk, 0, 99, False) == ["large"]
