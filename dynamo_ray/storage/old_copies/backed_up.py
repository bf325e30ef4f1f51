"""Reads and writes the file BACKUPS, a node's record of what the cluster's backups may contain.

Earlier releases ignore the file, and serve backups without recording them. So the file names the
incarnation that wrote it, and is complete only if no other one has used the directory since.
"""

from dynamo_ray.storage.checksummed import read_checksummed, write_checksummed
from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.errors import StorageError

PATH = "BACKUPS"


def save_backed_up(disk: Disk, incarnation: bytes, record: bytes) -> None:
    write_checksummed(disk, PATH, {"incarnation": incarnation.hex(), "record": record.hex()})


def load_backed_up(disk: Disk) -> tuple[bytes, bytes]:
    """Return the saved incarnation and record. Both are empty if the file is missing or damaged."""
    try:
        content = read_checksummed(disk, PATH)
        return bytes.fromhex(content["incarnation"]), bytes.fromhex(content["record"])
    except StorageError, KeyError, TypeError, ValueError:
        return b"", b""
