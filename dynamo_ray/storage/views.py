"""Reads and writes the file VIEW, in which a node saves its view of the membership and ring.

A node saves each change to the ownership of its partition replicas before gossiping the change. So
it cannot announce a different one after a restart (rule single-writer in
docs/internals/invariants.md). If the file is damaged, the node relearns the view from its peers.
"""

from contextlib import closing, suppress
from pathlib import Path

import msgpack

from dynamo_ray.core.membership.membership import View, view_from
from dynamo_ray.storage.checksummed import add_checksum, replace_file, strip_checksum
from dynamo_ray.storage.disk import Disk, RealDisk
from dynamo_ray.storage.errors import StorageError

PATH = "VIEW"
BYTES_MAX = 64 * 1024 * 1024


def save_view(disk: Disk, view: View) -> None:
    """Save the node's view of the cluster durably in its data directory."""
    replace_file(disk, PATH, add_checksum(msgpack.packb(view.to_rows())))


def load_view(disk: Disk) -> View | None:
    try:
        return view_from(msgpack.unpackb(strip_checksum(disk.read(PATH, 0, BYTES_MAX)), raw=False))
    except StorageError, ValueError, TypeError:
        return None


def read_view(folder: Path) -> View | None:
    """Return the membership view saved in a data directory, or None. Safe while the node runs."""
    with suppress(StorageError), closing(RealDisk(folder, create=False)) as disk:
        return load_view(disk)
    return None
