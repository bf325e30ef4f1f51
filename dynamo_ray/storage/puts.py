"""Reads and writes the file PUTS, which keeps put ids when the log is deleted to free disk space.

A node recognises a retried put by its id (rule known-outcomes in docs/internals/invariants.md). It
keeps old log files to reload recent ids after a restart. When disk space is low, it saves the ids
in this much smaller file instead. A damaged file is treated as empty. Older releases ignore the
file.
"""

from collections.abc import Mapping

from dynamo_ray.storage.checksummed import add_checksum, replace_file, strip_checksum
from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.errors import StorageError

PATH = "PUTS"
ID_BYTES, ROW_BYTES = 16, 54
BYTES_MAX = 256 * 1024 * 1024


def save_puts(disk: Disk, puts: Mapping[bytes, bytes]) -> None:
    """Durably save the ids and versions of recent puts, to recognise retries after a restart."""
    rows = b"".join([put_id + dot for put_id, dot in puts.items()])
    replace_file(disk, PATH, add_checksum(rows))


def load_puts(disk: Disk) -> dict[bytes, bytes]:
    try:
        rows = strip_checksum(disk.read(PATH, 0, BYTES_MAX))
    except StorageError:
        return {}
    starts = range(0, len(rows) - ROW_BYTES + 1, ROW_BYTES)
    return {rows[at : at + ID_BYTES]: rows[at + ID_BYTES : at + ROW_BYTES] for at in starts}
