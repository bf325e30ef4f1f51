"""Counts duplicate keys in a stream of any length, in bounded memory."""

from array import array
from collections.abc import Iterable
from tempfile import SpooledTemporaryFile

PARTS = 128
PART_BYTES = 64 * 1024  # in-memory size of each bucket; a million keys fit without using the disk
HASH_BYTES = 8


class DuplicateCounter:
    """Counts duplicates in a stream of keys, keeping 8-byte hashes in memory or temporary files."""

    def __init__(self) -> None:
        self._parts = [SpooledTemporaryFile(PART_BYTES) for _ in range(PARTS)]  # noqa: SIM115
        self._count = 0
        self._is_full = False

    def add(self, keys: Iterable[bytes]) -> None:
        try:
            for key in () if self._is_full else keys:
                code = hash(key)
                self._parts[code % PARTS].write(code.to_bytes(HASH_BYTES, "little", signed=True))
                self._count += 1
        except OSError:
            self._is_full = True

    def repeated(self) -> int | None:
        """Return the number of duplicates among the keys added so far. Call this only once.

        Returns None if the temporary files that hold the keys' hashes could not be written or read.
        """
        different = 0
        try:
            for part in self._parts:
                with part:
                    part.seek(0)
                    different += len(set(array("q", part.read())))
        except OSError:
            return None
        return None if self._is_full else self._count - different
