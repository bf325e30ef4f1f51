"""The file PUTS, which preserves the put ids of log segments that were deleted early.

A node recognises retries by their put ids (rule known-outcomes), and normally recovers the ids from
the log. When disk space is low, the log is deleted as soon as a snapshot covers it, and the ids are
saved here at 54 bytes each. A damaged file counts as empty. Older releases ignore the file.
"""

from __future__ import annotations

from collections.abc import Mapping

from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.errors import StorageError
from dynamo_ray.storage.sealed import replace_file, seal_bytes, unseal_bytes

PATH = "PUTS"
ID_BYTES, ROW_BYTES = 16, 54
BYTES_MAX = 256 * 1024 * 1024


def save_puts(disk: Disk, puts: Mapping[bytes, bytes]) -> None:
    """Save put ids and their dots durably. Raises WriteFailedError, SyncFailedError."""
    rows = b"".join([put_id + dot for put_id, dot in puts.items()])
    replace_file(disk, PATH, seal_bytes(rows))


def load_puts(disk: Disk) -> dict[bytes, bytes]:
    """Return the saved {put id: dot} map, or {} if the file is missing or unreadable."""
    try:
        rows = unseal_bytes(disk.read(PATH, 0, BYTES_MAX))
    except StorageError:
        return {}
    starts = range(0, len(rows) - ROW_BYTES + 1, ROW_BYTES)
    return {rows[at : at + ID_BYTES]: rows[at + ID_BYTES : at + ROW_BYTES] for at in starts}
