"""The simulator's disk, with crash points and power losses that a test chooses instead of a seed.

A test can crash it at the k-th change, and then get a copy of the disk as it would be after a
process kill, or after each kind of power loss.
"""

from collections.abc import Iterable
from random import Random

from dynamo_ray.sim.virtual.disk import File, SimulatedDisk, apply_changes
from dynamo_ray.storage.errors import SyncFailedError, WriteFailedError

BYTES_LEFT = ("synced", "written", "half", "zeros", "garbage")
NAMES_LEFT = ("synced", "written", "newest", "even", "odd")
GARBAGE = bytes(range(256)) * 64


class Stopped(BaseException):
    """Raised by the disk to simulate that the process was killed during a disk operation."""


def content_left(file: File, how: str) -> bytes:
    """Return the file's content after a power loss of the kind `how` (see BYTES_LEFT)."""
    kept, content = len(file.durable), bytes(file.content)
    if how == "synced":
        return file.durable
    if how == "written" or not content.startswith(file.durable):
        return content
    if how == "half":
        return content[: (kept + len(content)) // 2]
    size = len(content) - kept
    return file.durable + (bytes(size) if how == "zeros" else GARBAGE[:size])


class MemoryDisk(SimulatedDisk):
    def __init__(self, name: str = "memory") -> None:
        super().__init__(name, Random(0))
        self.changes = 0
        self.stop_at = -1
        self.takes_names = True
        self.refuses_to_sync = False
        self.calls: list[str] = []

    # ---- the disk after a crash

    def killed(self) -> MemoryDisk:
        """Return a copy of the disk as it would be after a process kill, which loses no data."""
        left = MemoryDisk(self.name)
        for path, file in self.now.items():
            left.now[path] = file and File(file.content, file.durable)
        left.durable = dict(left.now)
        return left

    def unplugged(self, names: str, how: str) -> MemoryDisk:
        """Return a copy of the disk as it would be after a power loss.

        `names` selects which unsynced directory changes survive: none, all, the newest, or every
        second one. `how` selects what becomes of unsynced file content.
        """
        parts = {
            "synced": slice(0, 0),
            "written": slice(None),
            "newest": slice(-1, None),
            "even": slice(0, None, 2),
            "odd": slice(1, None, 2),
        }
        found = dict(self.durable)
        for change in self.pending[parts[names]]:
            apply_changes(found, change)
        left = MemoryDisk(self.name)
        for path, file in found.items():
            if path.rpartition("/")[0] in ("", *found):
                kept = file and content_left(file, how)
                left.now[path] = None if kept is None else File(kept, kept)
        left.durable = dict(left.now)
        return left

    def contents(self) -> dict[str, bytes]:
        return {path: bytes(file.content) for path, file in self.now.items() if file}

    # ---- changes, each of which is a crash point

    def make_dir(self, path: str) -> None:
        self._count("make_dir", path)
        super().make_dir(path)

    def write(self, path: str, parts: Iterable[bytes]) -> None:
        stops = self._stops("write", path)
        if (parent := path.rpartition("/")[0]) and parent not in self.now:
            raise WriteFailedError(path, 0, "no such directory")
        super().write(path, ())
        for part in parts:
            self._add(path, part, stops)

    def append(self, path: str, content: bytes) -> None:
        self._add(path, content, self._stops("append", path))

    def truncate(self, path: str, size: int) -> None:
        self._count("truncate", path)
        super().truncate(path, size)

    def sync(self, path: str) -> None:
        self._count("sync", path)
        super().sync(path)

    def sync_dir(self, path: str) -> None:
        """Make only this directory's changes durable, which is all that POSIX promises."""
        self._count("sync_dir", path)
        for change in [one for one in self.pending if one[-1][1].rpartition("/")[0] == path]:
            apply_changes(self.durable, change)
            self.pending.remove(change)

    def rename(self, before: str, after: str) -> None:
        self._count("rename", after)
        self._file(before)  # raises if it is missing
        super().rename(before, after)

    def remove(self, path: str) -> None:
        self._count("remove", path)
        assert not self.names(path) or not path, f"{path} is not empty"
        super().remove(path)

    def _create(self, path: str, file: File | None) -> None:
        if file is not None and not self.takes_names:
            raise WriteFailedError(path, 0, "No space left on device")
        self._change([("link", path, file)])

    def _add(self, path: str, part: bytes, stops: bool) -> None:
        if stops:
            self._file(path).content += part[: len(part) // 2]
            raise Stopped
        super().append(path, part)

    def _stops(self, call: str, path: str) -> bool:
        if self.stop_at == 0:
            raise Stopped
        self.changes += 1
        self.calls.append(f"{call} {path}")
        self.stop_at -= 1
        return self.stop_at == 0

    def _count(self, call: str, path: str) -> None:
        if self._stops(call, path):
            raise Stopped
        if self.refuses_to_sync and call in ("sync", "sync_dir"):
            raise SyncFailedError(path, "input/output error")
