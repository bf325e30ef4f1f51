"""The file ENDED, which records that a killed node's log was synced and is complete.

A killed node leaves a log without a closing frame, and its last appends may be only in the page
cache. If it restarts on another machine, it cannot tell this from a power loss, and must doubt all
its data (rule proven-copies). To avoid that, a watchdog process syncs the log after the node exits,
and records the incarnation and the log's length. The next incarnation invalidates the record.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.errors import StorageError, SyncFailedError
from dynamo_ray.storage.sealed import read_sealed, write_sealed
from dynamo_ray.storage.unsynced import note_unsynced

ENDED = "ENDED"
SEGMENTS = "log-"  # not imported from log.py, which would load pyarrow into the watchdog


def sync_log(disk: Disk) -> dict[str, Any]:
    """Sync the log of a node that has exited. Return its incarnation, last segment and size.

    Raises StorageError if the log may not be durable. A failed fsync also creates UNSYNCED.
    """
    end = _end_of(disk)  # measure first, because later appends may miss the sync
    try:
        for name in _segments(disk):
            disk.sync(name)
        disk.sync_dir("")
    except SyncFailedError as error:
        note_unsynced(disk, error)
        raise
    return end


def note_end(disk: Disk, synced: dict[str, Any], earlier: str = "") -> None:
    """Record in the file ENDED that the log is durable up to `synced`, the result of `sync_log`.

    Does nothing if the log or the incarnation has changed since, or if the incarnation is `earlier`
    (in hex). That one belongs to the previous process, whose log may be torn. The caller must hold
    the directory's lock.
    """
    if synced and synced == _end_of(disk) and synced["incarnation"] != earlier:
        write_sealed(disk, ENDED, synced)


def has_ended(disk: Disk) -> bool:
    """Return whether the last incarnation's whole log was synced after its process exited."""
    with suppress(StorageError):
        stored = read_sealed(disk, ENDED)
        return bool(stored) and stored == _end_of(disk)
    return False


def _segments(disk: Disk) -> list[str]:
    return [name for name in disk.names("") if name.startswith(SEGMENTS)]


def _end_of(disk: Disk) -> dict[str, Any]:
    identity, segments = identities.load(disk), _segments(disk)
    if identity is None or not identity.incarnation or not segments:
        return {}
    size = disk.size(segments[-1])
    return {"incarnation": identity.incarnation.hex(), "segment": segments[-1], "bytes": size}
