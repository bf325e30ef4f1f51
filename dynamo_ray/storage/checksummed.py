"""Reads and atomically writes small checksummed files, such as IDENTITY and MANIFEST.

A file is written under a temporary name, synced and renamed. In an object store it is written
directly, because writes there are already atomic and a rename would need permission to delete.
"""

import json
from contextlib import suppress
from hashlib import blake2b
from typing import Any

from dynamo_ray.storage.disk import Folder
from dynamo_ray.storage.errors import DamagedFileError, WriteFailedError

TEMP_SUFFIX = ".new"
BYTES_MAX = 16 << 20
DIGEST_BYTES = 16


def encode_checksummed(content: dict[str, Any]) -> bytes:
    digest = blake2b(_text(content).encode(), digest_size=16).hexdigest()
    return _text({**content, "checksum": digest}).encode()


def decode_checksummed(stored: bytes, name: str = "the file") -> dict[str, Any]:
    """Decode the checksummed JSON of the file `name`. Raises DamagedFileError if it is corrupt."""
    try:
        content = json.loads(stored)
        content.pop("checksum")
        is_intact = encode_checksummed(content) == stored
    except (ValueError, TypeError, AttributeError, KeyError, RecursionError) as error:
        raise DamagedFileError(
            f"{name} is corrupt: it is not a JSON object with a checksum field ({error}); check the"
            " disk or object store that holds it"
        ) from error
    if not is_intact:
        raise DamagedFileError(
            f"{name} is corrupt: its 'checksum' field does not match the rest of the file; check"
            " the disk or object store that holds it"
        )
    return dict(content)


def add_checksum(content: bytes) -> bytes:
    return blake2b(content, digest_size=DIGEST_BYTES).digest() + content


def strip_checksum(stored: bytes, name: str = "the file") -> bytes:
    """Verify the checksum at the start of a file's bytes, and return the content that follows it.

    Raises DamagedFileError, naming the file `name`, if the checksum does not match.
    """
    content = stored[DIGEST_BYTES:]
    if add_checksum(content) != stored:
        raise DamagedFileError(
            f"{name} is corrupt: the checksum in its first {DIGEST_BYTES} bytes does not match the"
            " rest of the file; check the disk for faults"
        )
    return content


def write_checksummed(disk: Folder, path: str, content: dict[str, Any]) -> None:
    """Write `content` to a JSON file with a checksum, atomically and durably."""
    replace_file(disk, path, encode_checksummed(content))


def replace_file(disk: Folder, path: str, content: bytes) -> None:
    """Create or replace a file atomically and durably."""
    if disk.atomic_writes:
        disk.write(path, [content])
        return
    try:
        disk.write(path + TEMP_SUFFIX, [content])
    except WriteFailedError:
        with suppress(WriteFailedError):
            disk.remove(path + TEMP_SUFFIX)  # a partial file would waste space on a full disk
        raise
    disk.sync(path + TEMP_SUFFIX)
    disk.rename(path + TEMP_SUFFIX, path)
    disk.sync_dir(path.rpartition("/")[0])


def read_checksummed(disk: Folder, path: str) -> dict[str, Any]:
    """Read a checksummed JSON file. Raises DamagedFileError if it is corrupt."""
    if (size := disk.size(path)) > BYTES_MAX:
        raise DamagedFileError(
            f"{disk.name}/{path} is corrupt: it is too long for a metadata file ({size:,} bytes,"
            f" but the limit is {BYTES_MAX:,}); check whether another program overwrote it"
        )
    return decode_checksummed(disk.read(path), path)


def _text(content: dict[str, Any]) -> str:
    return json.dumps(content, indent=1, sort_keys=True) + "\n"
