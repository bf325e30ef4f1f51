"""Manages the marker files through which a node's next startup learns what happened before.

UNSYNCED  An fsync of the log failed, so data may be in the page cache but not on disk. The OS
          reports that only once. A node that finds this file assumes that all its partitions may
          lack acknowledged writes (rule proven-copies in docs/internals/invariants.md).
ENDED     The node was killed, and its watchdog process then synced the log. Without this file, a
          node that restarts after a reboot or on another machine must assume that it lost writes.
          The file becomes invalid once the node has run again or the log's length has changed.
VOTED     The node may have cast Paxos votes. The file is created before the first vote, both in the
          data directory and in `exact/`. If either file exists but the Paxos state is missing, the
          node has lost votes. It must not act as a new node, or it could break its Paxos promises.
EARLIER   Releases up to 0.11 left this file while 0.1 or 0.2 could still open the directory. It is
          deleted once IDENTITY has a level, for which those two refuse the directory.
"""

import re
from contextlib import suppress
from typing import Any

from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.checksummed import read_checksummed, write_checksummed
from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.errors import StorageError, SyncFailedError

UNSYNCED, ENDED, VOTED, EARLIER = "UNSYNCED", "ENDED", "VOTED", "EARLIER"
REACHED = "REACHED"
"""The file that records how far the log extends, so that recovery notices a missing tail."""
FOLDER = "exact"
"""The subfolder of a node's data directory that holds the store of exact keys."""
# This is not in log.py, because importing that would load pyarrow into the watchdog.
SEGMENT_NAME = re.compile(r"log-([0-9a-f]{16})\.dynr")


def mark_unsynced(disk: Disk, error: Exception) -> None:
    """Try to record a failed fsync in the marker file UNSYNCED, for the next startup to see."""
    with suppress(StorageError):
        disk.write(UNSYNCED, [str(error).encode()])
    with suppress(StorageError):
        if not disk.exists(UNSYNCED):
            # A full disk may refuse a new file but still allow a rename. Losing REACHED is
            # harmless, because its absence also makes the next startup doubt all partitions.
            disk.rename(REACHED, UNSYNCED)
        disk.sync_dir("")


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
    """Record in the file ENDED that an exited node's log was fsynced, so a restart can trust it.

    `synced` is the result of `sync_log`. The caller must lock the directory.

    A node saves a new incarnation id during startup; `earlier` is the previous id, in hex. If the
    id is unchanged, startup did not finish and the log may still be torn, so nothing is recorded.
    """
    # The sync proves nothing if the log or the incarnation has changed since. A log that is still
    # at the `earlier` incarnation is not marked either, as it may have been torn before this run.
    if synced and synced == _log_end(disk) and synced["incarnation"] != earlier:
        write_checksummed(disk, ENDED, synced)


def has_ended(disk: Disk) -> bool:
    """Return whether the node's watchdog process fsynced the log after the node exited.

    The watchdog records this in the file `ENDED`, which counts only if the log is unchanged since.
    """
    with suppress(StorageError):
        stored = read_checksummed(disk, ENDED)
        return bool(stored) and stored == _log_end(disk)
    return False


def _segments(disk: Disk) -> list[str]:
    return [name for name in disk.names("") if SEGMENT_NAME.fullmatch(name)]


def _log_end(disk: Disk) -> dict[str, Any]:
    identity, segments = identities.load(disk), _segments(disk)
    if identity is None or not identity.incarnation or not segments:
        return {}
    size = disk.size(segments[-1])
    return {"incarnation": identity.incarnation.hex(), "segment": segments[-1], "bytes": size}


def mark_voted(disk: Disk) -> None:
    """Durably create the marker file VOTED, to record that the node may have cast Paxos votes."""
    write_checksummed(disk, VOTED, {"format": 1})


def has_voted(disk: Disk) -> bool:
    return VOTED in disk.names("")
