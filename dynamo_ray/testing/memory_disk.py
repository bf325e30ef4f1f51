"""A node's files in memory, where no mock of the file system and no forked child reaches them."""

from collections.abc import Iterable

from dynamo_ray.storage.errors import WriteFailedError, missing_file

Files = dict[str, bytearray | None]  # by full path; None stands for a directory


class MemoryDisk:
    """The directory `name` among `files`. Implements `storage.disk.Disk`.

    Several threads use it, so methods iterate only over copies of `files`.
    """

    atomic_writes = False

    def __init__(self, files: Files, name: object) -> None:
        self.name, self._files = str(name), files
        self.make_dir("")

    def read(self, path: str, start: int = 0, size: int | None = None) -> bytes:
        return bytes(self._readable(path)[start : None if size is None else start + size])

    def size(self, path: str) -> int:
        return len(self._readable(path))

    def exists(self, path: str) -> bool:
        return self._full(path) in self._files

    def names(self, path: str) -> list[str]:
        parts = (one.rpartition("/") for one in self._files.copy())
        return sorted(name for parent, _, name in parts if parent == self._full(path))

    def make_dir(self, path: str) -> None:
        self._files.setdefault(self._full(path), None)

    def write(self, path: str, parts: Iterable[bytes]) -> None:
        self._files[self._full(path)] = bytearray().join(parts)

    def append(self, path: str, content: bytes) -> None:
        self._writable(path).extend(content)

    def truncate(self, path: str, size: int) -> None:
        del self._writable(path)[size:]

    def rename(self, before: str, after: str) -> None:
        old, new = self._full(before), self._full(after)
        for one in self._files.copy():
            if one == old or one.startswith(f"{old}/"):
                self._files[new + one.removeprefix(old)] = self._files.pop(one)

    def remove(self, path: str) -> None:
        self._files.pop(self._full(path), None)

    def sync(self, path: str) -> None:
        pass

    sync_dir = lock = sync

    def room(self) -> None:
        pass

    def close(self) -> None:
        pass

    def _full(self, path: str) -> str:
        return f"{self.name}/{path}" if path else self.name

    def _readable(self, path: str) -> bytearray:
        if (content := self._files.get(self._full(path))) is None:
            raise missing_file(self._full(path))
        return content

    def _writable(self, path: str) -> bytearray:
        if (content := self._files.get(self._full(path))) is None:
            raise WriteFailedError(self._full(path), 0, "the file was deleted")
        return content
