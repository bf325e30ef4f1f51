"""Tests that the disks of an in-process cluster keep their files apart, and over a restart."""

import pytest

from dynamo_ray.storage.errors import MissingFileError, WriteFailedError
from dynamo_ray.testing.memory_disk import MemoryDisk


def test_restarted_node_finds_its_own_files_and_no_others():
    files = {}
    for name in ("n1", "n10"):
        MemoryDisk(files, name).write(f"log of {name}", [b"01", b"23"])
    disk = MemoryDisk(files, "n1")
    disk.truncate("log of n1", 3)
    disk.append("log of n1", b"!")
    assert disk.names("") == ["log of n1"] and disk.read("log of n1", 1) == b"12!"


def test_renamed_directory_takes_only_its_own_files_along():
    disk = MemoryDisk({}, "n1")
    for name in ("snap", "snap-2"):
        disk.make_dir(name)
        disk.write(f"{name}/part", [name.encode()])
    disk.rename("snap", "done")
    assert disk.names("") == ["done", "snap-2"] and disk.read("done/part") == b"snap"
    with pytest.raises(MissingFileError):
        disk.read("snap/part")
    with pytest.raises(WriteFailedError):
        disk.append("snap/part", b"!")
