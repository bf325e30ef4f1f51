"""The marker file EARLIER, which keeps a data directory readable by releases before 0.3.

While the file exists, the node writes nothing that those releases could not read. It is created
when this release first opens a directory of release 0.1 or 0.2. It is also created when a node
joins or has lost its disk, because the other nodes may still run such a release.

The file is deleted once all nodes support the new features. If an old release had used the
directory, the feature level is then recorded in IDENTITY, so that old releases refuse to open it.
Otherwise no level is recorded, because release 0.3 could not read it.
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
    """Create the marker file EARLIER if compatibility with releases before 0.3 may be needed.

    That is the case if such a release last used the directory, or if the directory is empty and the
    node is not one of the cluster's first nodes (`is_founder`). Call it before opening the store.
    """
    is_used = disk.exists(identities.PATH)
    if not disk.exists(FOLDER) and (is_used or not is_founder):
        with suppress(WriteFailedError):  # harmless: a full disk accepts no exact keys either
            replace_file(disk, EARLIER, TEXT if is_used else JOINED)


def is_earlier(disk: Disk) -> bool:
    return disk.exists(EARLIER)


def has_joined(disk: Disk) -> bool:
    """Return whether the marker file EARLIER was created for a new node, not for an upgrade."""
    with suppress(StorageError):
        return disk.read(EARLIER) == JOINED
    return False


def end_earlier(disk: Disk) -> None:
    """Delete the marker file EARLIER durably, so that it cannot reappear and block voting."""
    disk.remove(EARLIER)
    disk.sync_dir("")
