"""Manages the file ENDED, which records that a killed node's log was fully synced to disk.

When a node is killed, its last appends may be only in the page cache. If the node then restarts
after a reboot or on another machine, it cannot tell whether those appends reached the disk, and has
to doubt all its partitions (rule proven-copies).

To avoid that, a watchdog process syncs the log after the node exits, and saves the node's
incarnation and the log's length in ENDED. The file is valid only while both are unchanged.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.checksummed import read_sealed, write_sealed
from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.errors import StorageError, SyncFailedError
from dynamo_ray.storage.unsynced import mark_unsynced

ENDED = "ENDED"
SEGMENTS = "log-"  # not imported from log.py, which would load pyarrow into the watchdog


def sync_log(disk: Disk) -> dict[str, Any]:
    """Fsync the log of a node that has exited, and return a dict that says where the log ends.

    The dict has the node's incarnation, and the name and size of the last log segment. Raises
    StorageError if the sync fails. A failed fsync is also recorded on disk for the next startup.
    """
    end = _log_end(disk)  # measure first, because later appends may miss the sync
    try:
        for name in _segments(disk):
            disk.sync(name)
        disk.sync_dir("")
    except SyncFailedError as error:
        mark_unsynced(disk, error)
        raise
    return end


def mark_ended(disk: Disk, synced: dict[str, Any], earlier: str = "") -> None:
    """Record on disk that the log of an exited node is fully synced, for its next startup to see.

    `synced` is the result of `sync_log`. Nothing is recorded if the node never replaced its
    previous incarnation id, `earlier` (in hex). The caller must hold the directory's lock.
    """
    # Record nothing if the log or the incarnation has changed since the sync. Nor if the log still
    # belongs to the earlier incarnation, because it may have been torn before this run.
    if synced and synced == _log_end(disk) and synced["incarnation"] != earlier:
        write_sealed(disk, ENDED, synced)


def has_ended(disk: Disk) -> bool:
    """Return whether the node's whole log is known to have been synced after its last exit."""
    with suppress(StorageError):
        stored = read_sealed(disk, ENDED)
        return bool(stored) and stored == _log_end(disk)
    return False


def _segments(disk: Disk) -> list[str]:
    return [name for name in disk.names("") if name.startswith(SEGMENTS)]


def _log_end(disk: Disk) -> dict[str, Any]:
    identity, segments = identities.load(disk), _segments(disk)
    if identity is None or not identity.incarnation or not segments:
        return {}
    size = disk.size(segments[-1])
    return {"incarnation": identity.incarnation.hex(), "segment": segments[-1], "bytes": size}
