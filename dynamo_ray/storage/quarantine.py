"""Manages the folder `quarantine`, where damaged data is kept for the operator to inspect.

Damaged byte ranges are copied there, and wholly unusable files are moved there. Nodes never load
data from this folder. If a copy or move fails, a starting node carries on, because it must be able
to start on a full disk. An offline repair raises an error instead.
"""

from __future__ import annotations

from contextlib import suppress

from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.errors import StorageError, UnsafePathError
from dynamo_ray.storage.snapshot import MANIFEST, directory

FOLDER = "quarantine"


def path_for(path: str) -> str:
    return f"{FOLDER}/{path.replace('/', '-')}"


def copy(disk: Disk, name: str, content: bytes) -> None:
    with suppress(StorageError):
        disk.make_dir(FOLDER)
        disk.write(path_for(name), [content])


def move(disk: Disk, path: str) -> None:
    with suppress(StorageError):
        disk.make_dir(FOLDER)
        disk.rename(path, path_for(path))


def move_snapshot(disk: Disk, number: int) -> None:
    try:
        names = set(disk.names(directory(number))) - {MANIFEST}
    except StorageError:  # the snapshot's name is a symlink or a file, not a directory
        move(disk, directory(number))
        return
    # The manifest is moved last, because a snapshot without one would look merely unfinished.
    for name in [*sorted(names), MANIFEST]:
        move(disk, f"{directory(number)}/{name}")


def replace(disk: Disk, path: str, successor: str) -> None:
    """Durably move a file to quarantine, and rename the file `successor` to take its place.

    The caller must have synced `successor`. If `successor` is "", nothing takes the file's place.
    """
    disk.make_dir(FOLDER)
    place, copies = path_for(path), 1
    while disk.exists(place):
        copies += 1
        place = f"{path_for(path)}-copy-{copies}"
    disk.rename(path, place)
    disk.sync_dir(FOLDER)
    if successor:
        disk.rename(successor, path)
    disk.sync_dir("")


def make_durable(disk: Disk) -> None:
    """Fsync the quarantine folder and all files in it."""
    disk.make_dir(FOLDER)
    for name in disk.names(FOLDER):
        with suppress(UnsafePathError):  # a quarantined symlink or pipe has nothing to sync
            disk.sync(f"{FOLDER}/{name}")
    disk.sync_dir(FOLDER)
    disk.sync_dir("")
