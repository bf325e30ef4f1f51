"""Manages the marker file UNSYNCED, which records that an fsync of the log failed.

After a failed fsync, data may be readable from the page cache although it is not on disk. The OS
reports the failure only once, so a restarted node could not detect it without this file. A node
that finds the file at startup doubts all its partitions (rule proven-copies).
"""

from __future__ import annotations

from contextlib import suppress

from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.errors import StorageError

UNSYNCED = "UNSYNCED"
# The file that records how far the log extends, so that recovery notices a missing tail.
REACHED = "REACHED"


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
