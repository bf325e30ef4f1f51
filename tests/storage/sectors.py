"""Lists every way to damage one block of a simulated disk, and inflicts one of them."""

from collections.abc import Iterator
from typing import NamedTuple

from dynamo_ray.sim.virtual.disk import SimulatedDisk
from dynamo_ray.storage.errors import ReadFailedError

UNREADABLE, ONCE, ZEROED, CUT_OFF = WAYS = "unreadable", "unreadable once", "zeroed", "cut off"
Read = tuple[str, int, int | None]  # the path, the offset and the size


class Fault(NamedTuple):
    """Damage to the bytes `start` to `end` of a file, after they were read `after` times."""

    way: str
    path: str
    start: int
    end: int
    after: int = 0

    def is_met_by(self, path: str, start: int, size: int | None) -> bool:
        reaches = size is None or start + size > self.start
        return path == self.path and start < self.end and reaches


def record_reads(disk: SimulatedDisk) -> list[Read]:
    """Return a list that gets each further read of the disk."""
    reads, read = [], disk.read

    def recording(path: str, start: int = 0, size: int | None = None) -> bytes:
        reads.append((path, start, size))
        return read(path, start, size)

    disk.read = recording
    return reads


def every_fault(disk: SimulatedDisk, reads: list[Read], block: int) -> Iterator[Fault]:
    """Yield each way for each block of each file, before each of the `reads` of that block."""
    for path, file in sorted(disk.now.items()):
        for start in range(0, len(file.content) if file else 0, block):
            for way in WAYS:
                fault = Fault(way, path, start, min(start + block, len(file.content)))
                times = sum(fault.is_met_by(*one) for one in reads)
                yield from (fault._replace(after=after) for after in range(max(1, times)))


class BadBlock:
    """Inflicts one fault on a disk and on its copies, and counts the reads of all of them."""

    def __init__(self, fault: Fault) -> None:
        self._fault, self._reads = fault, 0
        self._is_due = fault.way in (ZEROED, CUT_OFF)

    def put_on(self, disk: SimulatedDisk) -> SimulatedDisk:
        fault, read = self._fault, disk.read
        file = disk.now.get(fault.path)

        def change_if_due() -> None:
            if self._is_due and self._reads == fault.after:
                self._is_due = False
                kept, rest = bytes(file.content[: fault.start]), file.content[fault.end :]
                if fault.way == ZEROED:
                    kept += bytes(fault.end - fault.start) + rest
                file.content, file.durable = bytearray(kept), kept[: len(file.durable)]

        def failing(path: str, start: int = 0, size: int | None = None) -> bytes:
            if file and fault.is_met_by(path, start, size) and disk.now.get(path) is file:
                change_if_due()
                late, self._reads = self._reads - fault.after, self._reads + 1
                if (fault.way == UNREADABLE and late >= 0) or (fault.way == ONCE and late == 0):
                    raise ReadFailedError(path, "Input/output error")
            return read(path, start, size)

        if not fault.after:
            change_if_due()
        disk.read = failing
        return disk
