"""Manages the folder `quarantine`, where damaged data is kept for the operator to inspect.

Damaged byte ranges are copied there, and wholly unusable files are moved there. Nodes never load
data from this folder. If a copy or move fails, a starting node carries on, because it must be able
to start on a full disk. An offline repair raises an error instead.

A running node deletes the files after a while (core/node/erasure.py), or if it needs their space.
"""

from contextlib import suppress

from dynamo_ray.core.node.erasure import ONLY_COPY_S
from dynamo_ray.process.leftovers import is_leftover
from dynamo_ray.storage.checksummed import TEMP_SUFFIX, read_checksummed, write_checksummed
from dynamo_ray.storage.disk import Disk, size_or_zero
from dynamo_ray.storage.errors import StorageError, UnsafePathError, WriteFailedError
from dynamo_ray.storage.markers import SEGMENT_NAME
from dynamo_ray.storage.snapshot import MANIFEST, directory

FOLDER = "quarantine"
SINCE = "SINCE"  # when each file was first found here; a moved file keeps its older time
KEEP_MS = int(1000 * ONLY_COPY_S)


def path_for(path: str) -> str:
    return f"{FOLDER}/{path.replace('/', '-')}"


def names_in(disk: Disk) -> list[str]:
    return [name for name in disk.names(FOLDER) if not is_leftover(name)]


def has_files(disk: Disk) -> bool:
    return any(not name.startswith(SINCE) for name in names_in(disk))


def copy(disk: Disk, name: str, content: bytes) -> None:
    with suppress(StorageError):
        disk.make_dir(FOLDER)
        disk.write(path_for(name), [content])


def move(disk: Disk, path: str) -> None:
    with suppress(StorageError):
        disk.make_dir(FOLDER)
        disk.rename(path, path_for(path))


def move_unfinished_segments(disk: Disk) -> None:
    """Move the copies that an interrupted rewrite of a log segment has left. Nothing reads them."""
    for name in disk.names(""):
        if name.endswith(TEMP_SUFFIX) and SEGMENT_NAME.fullmatch(name.removesuffix(TEMP_SUFFIX)):
            move(disk, name)


def move_snapshot(disk: Disk, number: int) -> None:
    try:
        names = {one for one in disk.names(directory(number)) if not is_leftover(one)} - {MANIFEST}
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


def sweep(
    disk: Disk, now_ms: int, free_bytes: int | None, is_rebuilt: bool, keep_ms: int = KEEP_MS
) -> list[str]:
    """Delete the files that are due, and return their names.

    All are due if they exceed the disk's `free_bytes`. Otherwise those that have been here for
    `keep_ms` are due, provided that the node's data `is_rebuilt`.
    """
    names = [name for name in names_in(disk) if not name.startswith(SINCE)]
    known: dict[str, int] = {}
    with suppress(StorageError, KeyError):
        known = read_checksummed(disk, path_for(SINCE))["files"]
    since = {name: min(known.get(name, now_ms), now_ms) for name in names}
    size = sum(size_or_zero(disk, path_for(name)) for name in names)
    is_tight = free_bytes is not None and free_bytes < size
    for name in names:
        if is_tight or (is_rebuilt and now_ms - since[name] >= keep_ms):
            with suppress(StorageError):  # such as a folder that an operator has put here
                disk.remove(path_for(name))
                del since[name]
    with suppress(WriteFailedError):
        if len(since) < len(names):
            disk.sync_dir(FOLDER)  # or a power loss could bring erased values back
        if not since:
            disk.remove(path_for(SINCE))
            disk.remove(FOLDER)
        elif since != known:
            write_checksummed(disk, path_for(SINCE), {"files": since})
    return [name for name in names if name not in since]


def make_durable(disk: Disk) -> None:
    """Fsync the quarantine folder and all files in it."""
    disk.make_dir(FOLDER)
    for name in names_in(disk):
        with suppress(UnsafePathError):  # a quarantined symlink or pipe has nothing to sync
            disk.sync(f"{FOLDER}/{name}")
    disk.sync_dir(FOLDER)
    disk.sync_dir("")
