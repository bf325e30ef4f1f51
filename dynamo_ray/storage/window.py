"""Reads a long log segment from front to back, and keeps only the current part in memory.

The file is read in parts of 1 MiB. It is not mapped, because a read error would then kill the
process.
"""

import mmap
from typing import cast

from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.errors import StorageError
from dynamo_ray.storage.frames import FRAME_BYTES, frame_end

CHUNK_BYTES = 1 << 20


class SegmentWindow:
    """A log segment. `content` has its full length, because frames name their own offsets.

    Only the part that `move_to` has last made available is valid. The rest takes no memory.
    """

    def __init__(self, disk: Disk, path: str, size: int, seed: int, number: int) -> None:
        self._disk, self._path, self._seed, self._number = disk, path, seed, number
        self._memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
        self.content = cast(bytes, self._memory)
        self._start = self._end = 0

    def move_to(self, at: int) -> memoryview | None:
        """Make the frame at the offset `at` available, or all the rest if no frame is there.

        Returns `content` up to the end of what is available, or None if it cannot be read.
        """
        if (start := at - at % mmap.PAGESIZE) - self._start >= CHUNK_BYTES:
            self._memory.madvise(mmap.MADV_DONTNEED, self._start, start - self._start)
            self._start = start
        if not self._read_to(at + FRAME_BYTES):
            return None
        end = frame_end(self.content, at, self._seed, self._number) or len(self._memory)
        return memoryview(self._memory)[: self._end] if self._read_to(end) else None

    def _read_to(self, end: int) -> bool:
        while self._end < min(end, len(self._memory)):
            size = min(CHUNK_BYTES, len(self._memory) - self._end)
            try:
                chunk = self._disk.read(self._path, self._end, size)
            except StorageError:
                return False
            if len(chunk) != size:
                return False
            self._memory[self._end : self._end + size] = chunk
            self._end += size
        return True
