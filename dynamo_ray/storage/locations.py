"""Opens backup locations: a local folder, or an object store accessed through pyarrow."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Callable, Iterable
from functools import partial
from operator import call
from typing import Any, Protocol, TypeVar

from pyarrow import fs

from dynamo_ray.storage.disk import Folder, RealDisk, SparseFileError, check_path
from dynamo_ray.storage.errors import (
    DamagedFileError,
    MissingFileError,
    ReadFailedError,
    StorageError,
    UnsafePathError,
    WriteFailedError,
    missing_file,
)
from dynamo_ray.storage.remote.failures import ADVICE, attempt
from dynamo_ray.storage.remote.systems import system_at
from dynamo_ray.uris import masked

T = TypeVar("T")

OBJECT_STORES = {"s3", "gcs", "abfs"}
# In these stores, creating a folder writes an object for each parent and needs extra permissions.
NO_FOLDERS = {"s3", "gcs"}
# `s3:/bucket` would be a folder named `s3:`, and `s3//KEY:SECRET@bucket` one named after a secret.
MISTYPED = re.compile(r"([a-z][a-z0-9+.-]+)(:/(?!/)|//[^/]*:.*@)")


class Retrying(Protocol):
    """A function that makes a request, and may repeat it after an OutageError."""

    def __call__(self, request: Callable[[], T], /) -> T: ...


class RefusedWriteError(WriteFailedError):
    def __init__(self, path: str, reason: str, advice: str = ADVICE) -> None:
        StorageError.__init__(self, f"cannot write {path} ({reason}); {advice}")
        self.written = 0


class BadLocationError(StorageError):
    def __init__(self, where: str, reason: str) -> None:
        super().__init__(f"{masked(where)} cannot hold backups: {reason}")


def open_location(where: str, *, new: bool = False, retrying: Retrying = call) -> Folder:
    """Open the backup location `where`, a path or URI. If `new` is True, it need not exist yet."""
    local = where
    if typo := MISTYPED.match(where):
        raise BadLocationError(where, f"the URI is mistyped; begin it with {typo[1]}://")
    if "://" in where:
        connect = partial(
            attempt,
            partial(system_at, where),
            f"open {masked(where)}",
            where,
            lambda reason, _: BadLocationError(where, reason),
            has_outages=where.startswith("s3://"),  # pyarrow may ask S3 for the bucket's region
        )
        system, path = retrying(connect)
        if not isinstance(system, fs.LocalFileSystem):
            return RemoteFolder(system, path, where, retrying)
        local = path
    local = os.path.abspath(os.path.expanduser(local))
    if not _is_folder(local):
        if not new:
            raise MissingFileError(
                f"the backup location {local} does not exist or is not a folder; if it is on"
                " another volume, mount that volume"
            )
        if os.path.lexists(local):
            raise BadLocationError(local, "the path exists but is not a folder; choose a folder")
    return LocalFolder(local, create=new)


def _is_folder(path: str) -> bool:
    try:
        return stat.S_ISDIR(os.stat(path).st_mode)
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return False
    except OSError as error:
        raise ReadFailedError(path, error.strerror or str(error), ADVICE) from error


def _read_whole(file: Any, start: int, size: int) -> bytes:
    """Read exactly `size` bytes of a pyarrow file. Raises OSError if fewer arrive."""
    if size <= 0:
        return b""
    # If an answer without a length is cut, pyarrow counts the unfilled rest of the buffer as read.
    # So the last byte must change. If the file happens to end in one filler, the other shows it.
    for filler in (0x00, 0xFF):
        content = bytearray([filler]) * size
        file.seek(start)
        if file.readinto(content) == size and content[-1] != filler:
            return bytes(content)
    raise OSError("the transfer was cut short")


class LocalFolder(RealDisk):
    """A folder of backups, which tells unreadable files from missing and damaged ones."""

    def exists(self, path: str) -> bool:
        try:
            with self._parent(path) as (parent, name):
                os.stat(name, dir_fd=parent, follow_symlinks=False)
        except FileNotFoundError:
            return False
        except OSError as error:
            raise ReadFailedError(self._where(path), error.strerror or "", ADVICE) from error
        return True

    def read(self, path: str, start: int = 0, size: int | None = None) -> bytes:
        try:
            return super().read(path, start, size)
        except ReadFailedError as error:
            if isinstance(error.__cause__, SparseFileError):
                raise DamagedFileError(str(error)) from error
            raise


class RemoteFolder:
    """A folder of a pyarrow file system. Any method may raise OutageError."""

    def __init__(self, system: Any, path: str, name: str, retrying: Retrying = call) -> None:
        self.name = masked(name).partition("?")[0]
        self._uri, self._retrying = name, retrying
        self.atomic_writes = system.type_name in OBJECT_STORES
        self._has_folders = system.type_name not in NO_FOLDERS
        # GCS omits folders that have no marker object, so they are found by a recursive listing.
        self._lists_all = system.type_name == "gcs"
        self._system = system
        self._path = path.rstrip("/")

    def read(self, path: str, start: int = 0, size: int | None = None) -> bytes:
        def download() -> bytes | None:
            try:
                file = self._system.open_input_file(self._where(path))
            except FileNotFoundError:
                self._confirm_missing(path)
                return None
            with file:
                left = file.size() - start
                return _read_whole(file, start, left if size is None else min(size, left))

        if (content := self._read(path, download)) is None:
            raise missing_file(f"{self.name}/{path}")
        return content

    def size(self, path: str) -> int:
        found = self._read(path, partial(self._info, path))
        if found.type == fs.FileType.NotFound:
            raise missing_file(f"{self.name}/{path}")
        if found.type != fs.FileType.File:
            raise UnsafePathError(f"{self.name}/{path} is not a regular file; remove it")
        return int(found.size)

    def exists(self, path: str) -> bool:
        return bool(self._read(path, partial(self._info, path)).type != fs.FileType.NotFound)

    def names(self, path: str) -> list[str]:
        return self._read(path, partial(self._names, path))

    def make_dir(self, path: str) -> None:
        where = self._where(path)
        if self._has_folders:
            self._write(path, partial(self._system.create_dir, where, recursive=True))

    def write(self, path: str, parts: Iterable[bytes]) -> None:
        # Every attempt must send the same bytes, because one that timed out may still arrive last.
        content = list(parts) if self.atomic_writes else parts

        def upload() -> None:
            with self._system.open_output_stream(self._where(path)) as file:
                for part in content:
                    file.write(part)

        self._write(path, upload)

    def sync(self, path: str) -> None:
        """Do nothing: a file is durable once it is closed."""

    def sync_dir(self, path: str) -> None:
        """Do nothing: an object store has no directories."""

    def rename(self, before: str, after: str) -> None:
        self._write(after, partial(self._system.move, self._where(before), self._where(after)))

    def remove(self, path: str) -> None:
        def delete() -> None:
            found = self._system.get_file_info(self._where(path))
            if found.type == fs.FileType.Directory:
                self._system.delete_dir(self._where(path))
            elif found.type != fs.FileType.NotFound:
                self._system.delete_file(self._where(path))

        self._write(path, delete)

    def _where(self, path: str) -> str:
        if not path:
            return self._path
        check_path(path)
        return f"{self._path}/{path}"

    def _info(self, path: str) -> Any:
        found = self._system.get_file_info(self._where(path))
        if found.type == fs.FileType.NotFound:
            self._confirm_missing(path)
        return found

    def _confirm_missing(self, path: str) -> None:
        # A missing bucket answers 404 too, as does a gateway without its server. A listing fails.
        parent, _, name = path.rpartition("/")
        if any(one.is_file and one.base_name == name for one in self._listed(parent)):
            raise OSError("the file is listed, but the server did not find it")

    def _names(self, path: str) -> list[str]:
        root, found = self._where(path), self._listed(path, self._lists_all)
        if not self._lists_all:
            return sorted(one.base_name for one in found)
        return sorted({one.path.removeprefix(f"{root}/").partition("/")[0] for one in found})

    def _listed(self, path: str, recursive: bool = False) -> list[Any]:
        # On S3, `allow_not_found` would make a missing bucket look empty.
        selector = fs.FileSelector(self._where(path), self._system.type_name != "s3", recursive)
        try:
            return list(self._system.get_file_info(selector))
        except FileNotFoundError:
            return []

    def _read(self, path: str, request: Callable[[], T]) -> T:
        where = f"{self.name}/{path}"
        return self._ask(request, f"read {where}", partial(ReadFailedError, where))

    def _write(self, path: str, request: Callable[[], None]) -> None:
        where = f"{self.name}/{path}"
        self._ask(request, f"write {where}", partial(RefusedWriteError, where))

    def _ask(self, request: Callable[[], T], what: str, refusal: Callable[..., StorageError]) -> T:
        is_repeatable = self.atomic_writes
        return self._retrying(lambda: attempt(request, what, self._uri, refusal, is_repeatable))
