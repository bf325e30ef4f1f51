"""An in-memory disk that simulates power losses, torn writes, bit flips and I/O errors.

Each file has cached content, which reads return, and durable content. A process crash loses
nothing. After a power loss, a file keeps its synced bytes and a random prefix of the unsynced ones.
Likewise, only a random prefix of the unsynced creations, renames and removals survives.

These members of `SimulatedDisk` inject faults:

    room            the free bytes: a write that exceeds them is cut short, and later writes fail
    truncate_fails  truncation fails, so a partial write cannot be rolled back
    flip            flips a bit of a file, in both its cached and its durable content
    unreadable      reads of these files fail, or return too few bytes
    fail_sector     reads of a file fail if they include one random byte of it
    failing         the next fsync fails, and its bytes never become durable, even if a later fsync
                    succeeds; reads may still return them from the cache
"""

import re
from collections.abc import Iterable
from random import Random

from dynamo_ray.storage.errors import (
    DirectoryInUseError,
    MissingFileError,
    ReadFailedError,
    SyncFailedError,
    WriteFailedError,
)

# The files that faults may damage: the log, snapshots, their manifests and REACHED. IDENTITY is
# excluded, because a node with a damaged IDENTITY refuses to start and has to be replaced.
DAMAGEABLE = re.compile(r"(exact/)?(log-.*|snap-.*/.*|REACHED)")


class File:
    __slots__ = ("content", "dropped", "durable", "is_new")

    def __init__(self, content: bytes | bytearray = b"", durable: bytes = b"") -> None:
        self.content = bytearray(content)
        self.durable = durable
        self.dropped: list[tuple[int, int]] = []
        self.is_new = True

    def rewrite(self, content: bytes) -> None:
        self.content, self.dropped, self.is_new = bytearray(content), [], True

    def sync(self) -> None:
        self.durable = self._without_dropped()
        self.is_new = False

    def drop(self) -> None:
        """Simulate a failed fsync: mark all unsynced bytes so that they never become durable."""
        self.dropped.append((0 if self.is_new else len(self.durable), len(self.content)))

    def evict(self) -> None:
        """Evict the file from the page cache, so that bytes lost by failed fsyncs read as zeros."""
        self.content, self.dropped = bytearray(self._without_dropped()), []

    def lose_power(self, rng: Random) -> None:
        # A file that was overwritten keeps either its old content or a prefix of the new content.
        kept, durable = self._without_dropped(), self.durable
        if not self.is_new and len(kept) >= len(durable):
            kept = durable + kept[len(durable) : rng.randint(len(durable), len(kept))]
        elif rng.random() < 0.5:
            kept = durable
        elif self.is_new:  # otherwise it was only truncated, and what is left is durable
            kept = kept[: rng.randint(0, len(kept))]
        self.rewrite(kept)
        self.durable, self.is_new = kept, False

    def flip(self, bit: int) -> None:
        at, mask = bit // 8, 1 << bit % 8
        self.content[at] ^= mask
        if at < len(self.durable):
            durable = bytearray(self.durable)
            durable[at] ^= mask
            self.durable = bytes(durable)

    def _without_dropped(self) -> bytes:
        content = bytearray(self.content)
        for start, end in self.dropped:
            gap = len(content[start:end])
            content[start : start + gap] = bytes(gap)
        return bytes(content)


Names = dict[str, File | None]  # None stands for a directory
Change = tuple[str, str, File | None]  # "link" or "unlink", the path, and the file


class SimulatedDisk:
    """The in-memory disk of one simulated node. Implements `storage.disk.Disk`."""

    atomic_writes = False

    def __init__(self, name: str, rng: Random) -> None:
        self.name = name
        self.room: int | None = None
        self.truncate_fails = False
        self.failing = False
        # Maps each unreadable path to True for short reads, or to False for I/O errors.
        self.unreadable: dict[str, bool] = {}
        self._bad_bytes: dict[File, int] = {}
        self._rng = rng
        self.now: Names = {}
        self.durable: Names = {}
        self.pending: list[list[Change]] = []
        self.locked = False

    # ---- faults

    def end_process(self) -> None:
        """Simulate the exit of the process that uses this disk, which releases the disk's lock.

        If a failed fsync left data only in the page cache, that data may also be lost now.
        """
        self.locked = False
        for _, file in self._files():
            if file.dropped and self._rng.random() < 0.5:
                file.evict()

    def lose_power(self) -> None:
        self.locked = False
        names = dict(self.durable)
        for changes in self.pending[: self._rng.randint(0, len(self.pending))]:
            apply_changes(names, changes)
        self.now, self.durable, self.pending = names, dict(names), []
        for _, file in self._files():
            file.lose_power(self._rng)

    def wipe(self) -> None:
        self.now, self.durable, self.pending = {}, {}, []
        self.unreadable.clear()

    def flip(self, where: str = "") -> None:
        if damageable := self._damageable(where):
            file = self._rng.choice(damageable)[1]
            file.flip(self._rng.randrange(8 * len(file.content)))

    def fail_reads(self, where: str = "") -> None:
        if damageable := self._damageable(where):
            path = self._rng.choice(damageable)[0]
            self.unreadable[path] = self._rng.random() < 0.5

    def fail_sector(self, where: str = "") -> None:
        if damageable := self._damageable(where):
            file = self._rng.choice(damageable)[1]
            self._bad_bytes[file] = self._rng.randrange(len(file.content))

    def _damageable(self, where: str) -> list[tuple[str, File]]:
        return [
            (path, file)
            for path, file in self._files()
            if file.content and path.startswith(where) and DAMAGEABLE.fullmatch(path)
        ]

    def _files(self) -> list[tuple[str, File]]:
        return [(path, file) for path, file in sorted(self.now.items()) if file is not None]

    # ---- the storage.disk.Disk interface

    def read(self, path: str, start: int = 0, size: int | None = None) -> bytes:
        file = self._file(path)
        content = file.content[start:] if size is None else file.content[start : start + size]
        if start <= self._bad_bytes.get(file, -1) < start + len(content):
            raise ReadFailedError(path, "Input/output error")
        if path in self.unreadable:
            if not self.unreadable[path]:
                raise ReadFailedError(path, "Input/output error")
            content = content[: len(content) // 2]
        return bytes(content)

    def size(self, path: str) -> int:
        return len(self._file(path).content)

    def exists(self, path: str) -> bool:
        return path in self.now

    def names(self, path: str) -> list[str]:
        return sorted(p.rpartition("/")[2] for p in self.now if p.rpartition("/")[0] == path)

    def make_dir(self, path: str) -> None:
        if path not in self.now:
            self._create(path, None)

    def write(self, path: str, parts: Iterable[bytes]) -> None:
        content = b"".join(parts)
        file = self.now.get(path)
        if file is None:
            self._create(path, file := File())
        taken = self._bytes_that_fit(content)
        file.rewrite(content[:taken])
        self.unreadable.pop(path, None)
        self._bad_bytes.pop(file, None)
        self._use_space(path, content)

    def append(self, path: str, content: bytes) -> None:
        """Append to a file. If the disk fills up, store what fits and raise WriteFailedError."""
        file = self._file(path)
        file.content += content[: self._bytes_that_fit(content)]
        self._use_space(path, content)

    def truncate(self, path: str, size: int) -> None:
        if self.truncate_fails:
            raise WriteFailedError(path, 0, "Input/output error")
        file = self._file(path)
        self._free_space(len(file.content) - size)
        del file.content[size:]

    def sync(self, path: str) -> None:
        """Make the file's content durable. Its directory entry needs a separate `sync_dir`."""
        file = self._file(path)
        if self.failing:
            self.failing = False
            file.drop()
            raise SyncFailedError(path, "Input/output error")
        file.sync()

    def sync_dir(self, path: str) -> None:
        """Make the pending changes of all directories durable, as a journaling file system does."""
        for changes in self.pending:
            apply_changes(self.durable, changes)
        self.pending = []

    def rename(self, before: str, after: str) -> None:
        moved = [p for p in self.now if p == before or p.startswith(f"{before}/")]
        changes: list[Change] = []
        for path in moved:
            changes.append(("unlink", path, None))
            changes.append(("link", after + path[len(before) :], self.now[path]))
            self.unreadable.pop(after + path[len(before) :], None)
        self._change(changes)

    def remove(self, path: str) -> None:
        if path in self.now:
            file = self.now[path]
            self._free_space(len(file.content) if file is not None else 0)
            self._change([("unlink", path, None)])

    def lock(self, path: str) -> None:
        if self.locked:
            raise DirectoryInUseError(
                f"the simulated data directory {self.name} is in use by another simulated process;"
                " stop that process first"
            )
        self.locked = True

    def close(self) -> None:
        self.locked = False

    def _file(self, path: str) -> File:
        file = self.now.get(path)
        if file is None:
            raise MissingFileError(
                f"{path} is not on the simulated disk {self.name}; check the path"
            )
        return file

    def _create(self, path: str, file: File | None) -> None:
        self._use_space(path, b" ")
        self._change([("link", path, file)])

    def _bytes_that_fit(self, content: bytes) -> int:
        return len(content) if self.room is None else min(self.room, len(content))

    def _use_space(self, path: str, content: bytes) -> None:
        taken = self._bytes_that_fit(content)
        if self.room is not None:
            self.room -= taken
        if taken < len(content):
            raise WriteFailedError(path, taken, "No space left on device")

    def _free_space(self, size: int) -> None:
        if self.room is not None:
            self.room += size

    def _change(self, changes: list[Change]) -> None:
        apply_changes(self.now, changes)
        self.pending.append(changes)


def apply_changes(names: Names, changes: list[Change]) -> None:
    for action, path, file in changes:
        if action == "link":
            names[path] = file
        else:
            names.pop(path, None)
