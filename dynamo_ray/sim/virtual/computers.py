"""Simulated computers, each with a disk that survives process crashes and power losses."""

from collections.abc import Iterable
from pathlib import PurePosixPath
from typing import Any

from dynamo_ray.sim.virtual.disk import SimulatedDisk
from dynamo_ray.sim.virtual.world import KilledError, Process, Thread, World
from dynamo_ray.storage.errors import DirectoryInUseError

TOTAL_BYTES = 100 << 30


class Computer:
    def __init__(self, world: World, name: str) -> None:
        self.name = name
        self.disk = SimulatedDisk(name, world.stream(f"disk {name}"))
        self.call_s = 20e-6
        self.sync_s = 500e-6
        self.bytes_per_s = 500e6
        self.boots = 1
        self.locks: dict[str, FolderHandle] = {}
        self.appending: set[str] = set()  # the files with an append in progress
        self.stalled = ""
        """The disk calls that do not return for now: "fsyncs", "all", or "" for none."""
        self._threads = world.threads
        self._waiting: list[Thread] = []

    def stall(self, calls: str) -> None:
        self.stalled = calls
        self._threads.wake(self._waiting)

    def wait_for_disk(self, is_sync: bool) -> None:
        """Hold the calling thread while its call is stalled."""
        # An event loop that waited here would answer no pings, which the fault "pause" covers.
        if self.stalled and self._threads.current is not None:
            held_by = ("all", "fsyncs") if is_sync else ("all",)
            self._threads.wait(lambda: self.stalled not in held_by, self._waiting)

    def boot_id(self) -> str:
        return f"{self.name}, boot {self.boots}"

    def lose_power(self) -> None:
        """Simulate a power loss, which may drop unsynced data. Call after killing the processes."""
        self.boots += 1
        self.disk.lose_power()


class FolderHandle:
    """A process's handle to a folder on a simulated disk. Implements `storage.disk.Disk`."""

    atomic_writes = False

    def __init__(self, computer: Computer, process: Process, folder: str) -> None:
        self.name = f"/{computer.name}/{folder}".rstrip("/")
        self._computer, self._disk = computer, computer.disk
        self._process, self._threads = process, process.world.threads
        self._prefix = f"{folder}/" if folder else ""
        self._rng = process.world.stream("disk calls")

    def read(self, path: str, start: int = 0, size: int | None = None) -> bytes:
        self._spend()
        return self._disk.read(self._prefix + path, start, size)

    def size(self, path: str) -> int:
        self._spend()
        return self._disk.size(self._prefix + path)

    def exists(self, path: str) -> bool:
        return self._disk.exists(self._prefix + path)

    def names(self, path: str) -> list[str]:
        self._spend()
        return self._disk.names((self._prefix + path).rstrip("/"))

    def mtime_ms(self, path: str) -> int:
        return 0

    def room(self) -> tuple[int, int]:
        left = self._disk.room
        return (TOTAL_BYTES // 2 if left is None else left), TOTAL_BYTES

    def make_dir(self, path: str) -> None:
        self._spend()
        self._disk.make_dir(self._prefix + path)

    def write(self, path: str, parts: Iterable[bytes]) -> None:
        content = b"".join(parts)
        self._spend(len(content))
        self._disk.write(self._prefix + path, [content])

    def append(self, path: str, content: bytes) -> None:
        path, computer = self._prefix + path, self._computer
        if path in computer.appending:
            self._process.world.problems.append(f"{computer.name}: two appends to {path} overlap")
        computer.appending.add(path)
        try:
            self._spend(len(content))
        finally:
            computer.appending.discard(path)
        self._disk.append(path, content)

    def truncate(self, path: str, size: int) -> None:
        self._spend()
        self._disk.truncate(self._prefix + path, size)

    def sync(self, path: str) -> None:
        self._spend(0, self._computer.sync_s)
        self._disk.sync(self._prefix + path)

    def sync_dir(self, path: str) -> None:
        self._spend(0, self._computer.sync_s)
        self._disk.sync_dir("")

    def rename(self, before: str, after: str) -> None:
        self._spend()
        self._disk.rename(self._prefix + before, self._prefix + after)

    def remove(self, path: str) -> None:
        self._spend()
        self._disk.remove(self._prefix + path)

    def lock(self, path: str) -> None:
        path, locks = self._prefix + path, self._computer.locks
        holder = locks.get(path)
        if holder is not None and not holder._process.is_dead:
            raise DirectoryInUseError(
                f"the simulated data directory {self.name} is in use by another simulated process;"
                " stop that process first"
            )
        locks[path] = self

    def close(self) -> None:
        locks = self._computer.locks
        for path in [path for path, holder in locks.items() if holder is self]:
            del locks[path]

    def _spend(self, size: int = 0, sync_s: float = 0.0) -> None:
        """Sleep for the duration of one disk call. Raise KilledError if the process was killed."""
        if self._process.is_dead:
            raise KilledError
        computer = self._computer
        typical_s = computer.call_s + sync_s + size / computer.bytes_per_s
        self._threads.sleep(typical_s * (0.5 + self._rng.random()))
        computer.wait_for_disk(is_sync=sync_s > 0)


def open_folder(computers: dict[str, Computer], process: Process, path: Any) -> FolderHandle:
    """Open a folder on a simulated disk. `path` has the form /COMPUTER or /COMPUTER/FOLDER."""
    _, name, *folders = PurePosixPath(path).parts
    return FolderHandle(computers[name], process, "/".join(folders))
