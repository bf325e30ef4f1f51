"""Manages the marker file EARLIER, which keeps a node compatible with releases before 0.3.

While this file exists in the data directory, the node writes nothing that those releases could not
read. The file is deleted once all nodes run release 0.3 or later.
"""

from __future__ import annotations

from contextlib import suppress

from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.errors import StorageError, WriteFailedError
from dynamo_ray.storage.sealed import replace_file
from dynamo_ray.storage.voted import FOLDER

EARLIER = "EARLIER"
TEXT = b"A release before 0.3 may open this directory again, until all nodes run a later one.\n"
JOINED = b"The other nodes may run a release before 0.3; until all are known to run a later one.\n"


def note_earlier(disk: Disk, is_founder: bool = True) -> None:
    """Mark the data directory as compatible with releases before 0.3, if that may be needed.

    It may be needed if such a release last used the directory, or if the directory is empty and the
    node is not one of the cluster's first nodes (`is_founder` is False). The marker is a file named
    EARLIER. Call this before opening the store.
    """
    is_used = disk.exists(identities.PATH)
    if not disk.exists(FOLDER) and (is_used or not is_founder):
        with suppress(WriteFailedError):  # harmless: a full disk accepts no exact keys either
            replace_file(disk, EARLIER, TEXT if is_used else JOINED)


def is_earlier(disk: Disk) -> bool:
    return disk.exists(EARLIER)


def has_joined(disk: Disk) -> bool:
    """Return whether the node is in compatibility mode because it started with an empty disk.

    In that mode, a node writes only data that releases before 0.3 can read.
    """
    with suppress(StorageError):
        return disk.read(EARLIER) == JOINED
    return False


def end_earlier(disk: Disk) -> None:
    disk.remove(EARLIER)
    disk.sync_dir("")  # if the file reappeared after a power loss, it would block voting
