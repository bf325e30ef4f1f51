"""A dry-run disk, which records changes in memory instead of making them."""

from collections.abc import Iterable
from typing import NamedTuple

from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.errors import ReadFailedError, WriteFailedError, missing_file

# Only the length of a larger file is kept, because a whole snapshot may not fit in memory.
KEPT_BYTES = 16 << 20


class FileChange(NamedTuple):
    """A file change that a dry run recorded instead of making it."""

    verb: str
    path: str
    size: int = 0
    to: str = ""


class OverlayFile(NamedTuple):
    """The content that a file would have if the changes of a dry run had been made."""

    base: str  # the real file with which the content starts
    kept: int | None  # how many bytes of `base` remain, or None for all
    more: bytes  # the bytes that the dry run wrote after those
    discarded: int = 0  # the number of further written bytes, which are only counted to save memory


class DryRunDisk:
    atomic_writes = False

    def __init__(self, disk: Disk) -> None:
        self.name = disk.name
        self.changes: list[FileChange] = []
        self._disk = disk
        self._files: dict[str, OverlayFile | None] = {}  # None: the file would be removed
        self._directories: set[str] = set()

    def read(self, path: str, start: int = 0, size: int | None = None) -> bytes:
        file = self._overlay(path)
        stop = self.size(path) if size is None else start + size
        if file.discarded:
            reason = f"a dry run keeps only the first {KEPT_BYTES >> 20} MiB of a file it writes"
            advice = "the disk is not at fault; start the node, which repairs its files itself"
            raise ReadFailedError(f"{self.name}/{path}", reason, advice)
        kept = self._kept(file)
        content = (
            self._disk.read(file.base, start, min(stop, kept) - start) if start < kept else b""
        )
        return content + file.more[max(0, start - kept) : max(0, stop - kept)]

    def size(self, path: str) -> int:
        file = self._overlay(path)
        return self._kept(file) + len(file.more) + file.discarded

    def exists(self, path: str) -> bool:
        if path in self._files:
            return self._files[path] is not None
        return path in self._directories or self._disk.exists(path)

    def names(self, path: str) -> list[str]:
        known = [*self._files, *self._directories]
        here = {one.rpartition("/")[2] for one in known if one.rpartition("/")[0] == path}
        before = f"{path}/" if path else ""
        # Only changed names are looked up, because the disk refuses names such as .DS_Store.
        removed = {name for name in here if not self.exists(before + name)}
        return sorted({*self._disk.names(path), *here} - removed)

    def make_dir(self, path: str) -> None:
        if not self.exists(path):
            self._directories.add(path)
            self.changes.append(FileChange("make", path))

    def write(self, path: str, parts: Iterable[bytes]) -> None:
        content, discarded = bytearray(), 0
        for part in parts:
            if discarded or len(content) + len(part) > KEPT_BYTES:
                discarded += len(part)
            else:
                content += part
        self._files[path] = OverlayFile("", 0, bytes(content), discarded)
        self.changes.append(FileChange("write", path, len(content) + discarded))

    def append(self, path: str, content: bytes) -> None:
        file = self._existing(path)
        self._files[path] = file._replace(kept=self._kept(file), more=file.more + content)
        self.changes.append(FileChange("add", path, self.size(path)))

    def truncate(self, path: str, size: int) -> None:
        file = self._existing(path)
        kept = self._kept(file)
        more = file.more[: max(0, size - kept)]
        self._files[path] = OverlayFile(file.base, min(kept, size), more)
        self.changes.append(FileChange("cut", path, size))

    def sync(self, path: str) -> None:
        """Do nothing, because a dry run writes nothing."""

    def sync_dir(self, path: str) -> None:
        """Do nothing, because a dry run writes nothing."""

    def rename(self, before: str, after: str) -> None:
        self._files[after] = self._existing(before)
        self._files[before] = None
        self.changes.append(FileChange("move", before, to=after))

    def remove(self, path: str) -> None:
        if self.exists(path):
            self._directories.discard(path)
            self._files[path] = None
            self.changes.append(FileChange("remove", path))

    def lock(self, path: str) -> None:
        """Do nothing. The caller is responsible for locking the real disk."""

    def close(self) -> None:
        """Do nothing. The caller is responsible for closing the real disk."""

    def _overlay(self, path: str) -> OverlayFile:
        if path not in self._files:
            return OverlayFile(path, None, b"")
        file = self._files[path]
        if file is None:
            raise missing_file(f"{self.name}/{path}")
        return file

    def _existing(self, path: str) -> OverlayFile:
        if not self.exists(path):
            raise WriteFailedError(
                f"{self.name}/{path}",
                0,
                "the dry run tried to change a file that does not exist",
                "make sure that no process is changing the directory, and run the command again",
            )
        return self._overlay(path)

    def _kept(self, file: OverlayFile) -> int:
        return self._disk.size(file.base) if file.kept is None else file.kept
