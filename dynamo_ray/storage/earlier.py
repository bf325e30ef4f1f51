"""Manages the marker file EARLIER, which keeps a node compatible with releases before 0.3.

While this file exists in the data directory, the node writes nothing that those releases could not
read. The file is deleted once all nodes run release 0.3 or later.
"""

from __future__ import annotations

from contextlib import suppress

from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.checksummed import replace_file
from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.errors import StorageError, WriteFailedError
from dynamo_ray.storage.voted import FOLDER

EARLIER = "EARLIER"
TEXT = b"A release before 0.3 may open this directory again, until all nodes run a later one.\n"
JOINED = b"The other nodes may run a release before 0.3; until all are known to run a later one.\n"


def mark_legacy(disk: Disk, is_founder: bool = True) -> None:
    """Create the marker file EARLIER if the node may have to work with releases before 0.3.

    While the marker exists, the node writes only data that those releases can read. `is_founder`
    says whether the node is one of the cluster's first nodes. Call this before opening the store.
    Raises WriteFailedError if not even an empty file can be created.
    """
    # Either an old release used the directory last, or a new node joins nodes that may run one.
    is_used = disk.exists(identities.PATH)
    if disk.exists(FOLDER) or (is_founder and not is_used):
        return
    try:
        replace_file(disk, EARLIER, TEXT if is_used else JOINED)
    except WriteFailedError:
        if not is_legacy(disk):
            disk.write(EARLIER, ())  # an empty file usually fits on a full disk
            disk.sync_dir("")


def is_legacy(disk: Disk) -> bool:
    return disk.exists(EARLIER)


def is_legacy_joiner(disk: Disk) -> bool:
    """Return whether this new node joined a cluster that may still run releases before 0.3."""
    with suppress(StorageError):
        return disk.read(EARLIER) == JOINED
    return False


def clear_legacy(disk: Disk) -> None:
    disk.remove(EARLIER)
    disk.sync_dir("")  # if the file reappeared after a power loss, it would block voting
