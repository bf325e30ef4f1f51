"""Opens backup locations: a local folder, or an object store accessed through pyarrow."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import pyarrow as pa
from pyarrow import fs

from dynamo_ray.storage.disk import Folder, RealDisk, check_path
from dynamo_ray.storage.errors import (
    MissingFileError,
    ReadFailedError,
    StorageError,
    UnsafePathError,
    WriteFailedError,
    missing_file,
)

IO_ERRORS = (pa.ArrowException, OSError)
OBJECT_STORES = {"s3", "gcs", "abfs"}
# In these stores, creating a folder writes an object for each parent and needs extra permissions.
NO_FOLDERS = {"s3", "gcs"}
ADVICE = "check the connection to the backup location and your permissions there"
ONE_SLASH = re.compile(r"([a-z][a-z0-9+.-]+):/(?!/)")  # `s3:/bucket` would be a folder named `s3:`


class RefusedWriteError(WriteFailedError):
    def __init__(self, path: str, reason: str) -> None:
        StorageError.__init__(self, f"cannot write {path} ({reason}); {ADVICE}")
        self.written = 0


class BadLocationError(StorageError):
    def __init__(self, where: str, reason: str) -> None:
        super().__init__(f"{where} cannot hold backups: {reason}")


def open_location(where: str, *, new: bool = False) -> Folder:
    """Open the backup location `where`, a path or URI. If `new` is True, it need not exist yet."""
    local = where
    if typo := ONE_SLASH.match(where):
        raise BadLocationError(where, f"the URI lacks a slash; begin it with {typo[1]}://")
    if "://" in where:
        try:
            system, path = fs.FileSystem.from_uri(where)
        except (*IO_ERRORS, ValueError) as error:
            raise BadLocationError(where, str(error)) from error
        if not isinstance(system, fs.LocalFileSystem):
            return RemoteFolder(system, path, where)
        local = path
    local = os.path.abspath(os.path.expanduser(local))
    if not os.path.isdir(local):
        if not new:
            raise MissingFileError(
                f"the backup location {local} does not exist or is not a folder; if it is on"
                " another volume, mount that volume"
            )
        if os.path.lexists(local):
            raise BadLocationError(local, "the path exists but is not a folder; choose a folder")
    return RealDisk(local)


class RemoteFolder:
    def __init__(self, system: Any, path: str, name: str) -> None:
        self.name = name
        self.atomic_writes = system.type_name in OBJECT_STORES
        self._has_folders = system.type_name not in NO_FOLDERS
        # GCS omits folders that have no marker object, so they are found by a recursive listing.
        self._lists_all = system.type_name == "gcs"
        self._system = system
        self._path = path.rstrip("/")

    def read(self, path: str, start: int = 0, size: int | None = None) -> bytes:
        with self._reading(path), self._system.open_input_file(self._where(path)) as file:
            file.seek(start)
            return bytes(file.read(size))

    def size(self, path: str) -> int:
        with self._reading(path):
            found = self._system.get_file_info(self._where(path))
        if found.type == fs.FileType.NotFound:
            raise missing_file(f"{self.name}/{path}")
        if found.type != fs.FileType.File:
            raise UnsafePathError(f"{self.name}/{path} is not a regular file; remove it")
        return int(found.size)

    def exists(self, path: str) -> bool:
        with self._reading(path):
            found = self._system.get_file_info(self._where(path))
        return bool(found.type != fs.FileType.NotFound)

    def names(self, path: str) -> list[str]:
        with self._reading(path):
            root = self._where(path)
            selector = fs.FileSelector(root, allow_not_found=True, recursive=self._lists_all)
            found = self._system.get_file_info(selector)
        if not self._lists_all:
            return sorted(one.base_name for one in found)
        return sorted({one.path.removeprefix(f"{root}/").partition("/")[0] for one in found})

    def make_dir(self, path: str) -> None:
        where = self._where(path)
        if self._has_folders:
            with self._writing(path):
                self._system.create_dir(where, recursive=True)

    def write(self, path: str, parts: Iterable[bytes]) -> None:
        with self._writing(path), self._system.open_output_stream(self._where(path)) as file:
            for part in parts:
                file.write(part)

    def sync(self, path: str) -> None:
        """Do nothing: a file is durable once it is closed."""

    def sync_dir(self, path: str) -> None:
        """Do nothing: an object store has no directories."""

    def rename(self, before: str, after: str) -> None:
        with self._writing(after):
            self._system.move(self._where(before), self._where(after))

    def remove(self, path: str) -> None:
        with self._writing(path):
            found = self._system.get_file_info(self._where(path))
            if found.type == fs.FileType.Directory:
                self._system.delete_dir(self._where(path))
            elif found.type != fs.FileType.NotFound:
                self._system.delete_file(self._where(path))

    def _where(self, path: str) -> str:
        if not path:
            return self._path
        check_path(path)
        return f"{self._path}/{path}"

    @contextmanager
    def _reading(self, path: str) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError as error:
            raise missing_file(f"{self.name}/{path}") from error
        except IO_ERRORS as error:
            raise ReadFailedError(f"{self.name}/{path}", str(error), ADVICE) from error

    @contextmanager
    def _writing(self, path: str) -> Iterator[None]:
        try:
            yield
        except IO_ERRORS as error:
            raise RefusedWriteError(f"{self.name}/{path}", str(error)) from error
