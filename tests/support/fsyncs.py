"""Records what the fsyncs of this process have made durable."""

import os
import stat
from pathlib import Path

import pytest

from dynamo_ray.storage import disk


class Fsyncs:
    """For each inode, what its last fsync saw: a file's size, or the inodes of a folder's names."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._sizes: dict[int, int] = {}
        self._names: dict[int, dict[str, int]] = {}
        monkeypatch.setattr(os, "fsync", self._note)
        monkeypatch.setattr(disk, "FULL_SYNC", None)

    def _note(self, fd: int) -> None:
        found = os.fstat(fd)
        if stat.S_ISDIR(found.st_mode):
            self._names[found.st_ino] = {one.name: one.inode() for one in os.scandir(fd)}
        else:
            self._sizes[found.st_ino] = found.st_size

    def at_risk(self, folder: Path) -> list[Path]:
        """Return the paths below `folder` whose name or content a power loss could take."""
        return [path for path in sorted(folder.rglob("*")) if not self._is_durable(path)]

    def _is_durable(self, path: Path) -> bool:
        found = path.stat()
        is_named = self._names.get(path.parent.stat().st_ino, {}).get(path.name) == found.st_ino
        return is_named and (path.is_dir() or self._sizes.get(found.st_ino) == found.st_size)
