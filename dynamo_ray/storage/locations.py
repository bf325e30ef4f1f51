"""Opens backup locations: a local folder, or an object store accessed through pyarrow."""

import os
import re
import stat
from collections.abc import Callable, Iterable
from copy import copy
from functools import partial
from typing import Any, TypeVar

from pyarrow import fs

from dynamo_ray.storage.disk import FileHandle, RealDisk, SparseFileError
from dynamo_ray.storage.errors import (
    DamagedFileError,
    MissingFileError,
    ReadFailedError,
    StorageError,
    UnsafePathError,
    WriteFailedError,
    missing_file,
)
from dynamo_ray.storage.remote.failures import ADVICE, advice_for, attempt
from dynamo_ray.storage.remote.requests import OnStep, Request, Retrying, once
from dynamo_ray.storage.remote.systems import system_at
from dynamo_ray.storage.remote.transfers import download, upload
from dynamo_ray.uris import masked

T = TypeVar("T")

OBJECT_STORES = {"s3", "gcs", "abfs"}
LISTING_S = 600.0  # for a listing of all files of all backups, which shows no progress
HERE = "."  # the name of a backup that is the location itself
# `s3:/bucket` would be a folder named `s3:`, and `s3//KEY:SECRET@bucket` one named after a secret.
MISTYPED = re.compile(r"([a-z][a-z0-9+.-]+)(:/(?!/)|//[^/]*:.*@)")


class RefusedWriteError(WriteFailedError):
    def __init__(self, path: str, reason: str, advice: str = ADVICE) -> None:
        StorageError.__init__(self, f"cannot write {path} ({reason}); {advice}")
        self.written = 0


class BadLocationError(StorageError):
    def __init__(self, where: str, reason: str) -> None:
        super().__init__(f"{masked(where)} cannot hold backups: {reason}")


def open_location(
    where: str, *, new: bool = False, retrying: Retrying = once
) -> LocalFolder | RemoteFolder:
    """Open the backup location `where`, a path or URI. If `new` is True, it need not exist yet."""
    local = where
    if typo := MISTYPED.match(where):
        raise BadLocationError(where, f"the URI is mistyped; begin it with {typo[1]}://")
    if "://" in where:
        what, is_s3 = f"open {masked(where)}", where.startswith("s3://")
        connect = partial(
            attempt,
            partial(system_at, where),
            what,
            where,
            lambda reason, _: BadLocationError(where, reason),
            has_outages=is_s3,  # pyarrow may ask S3 for the bucket's region
        )
        system, path = retrying(Request(what, lambda _: connect(), times_out=is_s3))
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
    except FileNotFoundError, NotADirectoryError, ValueError:
        return False
    except OSError as error:
        raise ReadFailedError(path, error.strerror or str(error), ADVICE) from error


def _below(root: str, path: str) -> str:
    """Join `root` and a relative `path`, which may have any names but must stay below it."""
    parts = path.split("/") if path else []
    if "" in parts or ".." in parts:
        raise UnsafePathError(f"unsafe path {path!r}; use a relative path without '..'")
    return "/".join([root, *(part for part in parts if part != HERE)])


def _not_a_file(where: str) -> UnsafePathError:
    return UnsafePathError(f"{where} is not a regular file; check how the backup was copied")


class LocalFolder(RealDisk):
    """A folder of backups, which tells unreadable files from missing and damaged ones.

    Reads accept any name and follow links, because people rename and link their backups.
    """

    def parent_and_name(self) -> tuple[LocalFolder, str]:
        # Resolved once, because a link such as `latest` may be changed during a restore.
        parent, name = os.path.split(os.path.realpath(self.name))
        if not name or not os.access(parent, os.R_OK):
            return LocalFolder(os.path.join(parent, name), create=False), HERE
        return LocalFolder(parent, create=False), name

    def exists(self, path: str) -> bool:
        return self._found(os.stat, path) is not None

    def names(self, path: str) -> list[str]:
        return sorted(self._found(os.listdir, path) or [])

    def distinct(self, names: list[str]) -> list[str]:
        """Return `names` without links to one of the others. Raises for a link to nothing."""
        paths, by_target = {name: _below(self.name, name) for name in names}, dict[str, str]()
        for name in sorted(names, key=lambda name: os.path.islink(paths[name])):
            if os.path.islink(paths[name]) and not self.exists(name):
                advice = "mount the disk that it leads to, or remove the link"
                raise ReadFailedError(self._where(name), "it is a link to nothing", advice)
            by_target.setdefault(os.path.realpath(paths[name]), name)
        return sorted(by_target.values())

    def _found(self, look: Callable[[str], T], path: str) -> T | None:
        try:
            return look(_below(self.name, path))
        except FileNotFoundError, NotADirectoryError:
            return None
        except OSError as error:
            raise ReadFailedError(self._where(path), error.strerror or "", ADVICE) from error

    def _handle(self, path: str, flags: int) -> FileHandle:
        if flags != os.O_RDONLY:
            return super()._handle(path, flags)
        handle = FileHandle(os.open(_below(self.name, path), flags | os.O_NONBLOCK))
        if not stat.S_ISREG(os.fstat(handle.fd).st_mode):
            raise _not_a_file(self._where(path))
        return handle

    def read(self, path: str, start: int = 0, size: int | None = None) -> bytes:
        try:
            return super().read(path, start, size)
        except ReadFailedError as error:
            if isinstance(error.__cause__, SparseFileError):
                raise DamagedFileError(str(error)) from error
            raise


class RemoteFolder:
    """A folder of a pyarrow file system. Any method may raise OutageError."""

    def __init__(self, system: Any, path: str, name: str, retrying: Retrying = once) -> None:
        self.name = masked(name).partition("?")[0].rstrip("/")
        self._uri, self._retrying = name, retrying
        self.atomic_writes = system.type_name in OBJECT_STORES
        # On Azure, pyarrow first creates an empty blob, which then gets all its content at once.
        self._begins_empty = system.type_name == "abfs"
        # GCS omits folders that have no marker object, so they are found by a recursive listing.
        self._lists_all = system.type_name == "gcs"
        self._system = system
        self._path = path.rstrip("/").removesuffix(f"/{HERE}")

    def parent_and_name(self) -> tuple[RemoteFolder, str]:
        parent = copy(self)
        parent._path, _, name = self._path.rpartition("/")
        parent.name = self.name.rpartition("/")[0]
        return (parent, name) if parent._path else (self, HERE)

    def read(self, path: str, start: int = 0, size: int | None = None) -> bytes:
        def if_there(on_step: OnStep) -> bytes | None:
            try:
                return download(self._system, self._where(path), on_step)
            except FileNotFoundError:
                self._confirm_missing(path)
                return None

        if (content := self._read(path, if_there)) is None:
            raise missing_file(f"{self.name}/{path}")
        return content[start:][:size]

    def size(self, path: str) -> int:
        found = self._read(path, lambda _: self._info(path))
        if found.type == fs.FileType.NotFound:
            raise missing_file(f"{self.name}/{path}")
        if found.type != fs.FileType.File:
            raise _not_a_file(f"{self.name}/{path}")
        return int(found.size)

    def exists(self, path: str) -> bool:
        """Return whether `path` is a folder, or a file whose upload was finished."""
        found = self._read(path, lambda _: self._info(path))
        is_begun = self._begins_empty and found.is_file and not found.size
        return found.type != fs.FileType.NotFound and not is_begun

    def names(self, path: str) -> list[str]:
        """Return the names in `path`; at the top only those of folders, which may be backups."""
        return self._read(path, partial(self._names, path))

    def make_dir(self, path: str) -> None:
        where = self._where(path)
        # In an object store, this would need extra permissions, and create a mistyped container.
        if self._system.type_name not in OBJECT_STORES:
            self._write(path, lambda _: self._system.create_dir(where, recursive=True))

    def write(self, path: str, parts: Iterable[bytes]) -> None:
        # Every attempt must send the same bytes, because one that timed out may still arrive last.
        self._write(path, partial(upload, self._system, self._where(path), list(parts)))

    def sync(self, path: str) -> None:
        """Do nothing: a file is durable once it is closed."""

    def sync_dir(self, path: str) -> None:
        """Do nothing: an object store has no directories."""

    def rename(self, before: str, after: str) -> None:
        self._write(after, lambda _: self._system.move(self._where(before), self._where(after)))

    def remove(self, path: str) -> None:
        def delete(_: OnStep) -> None:
            found = self._system.get_file_info(self._where(path))
            if found.type == fs.FileType.Directory:
                self._system.delete_dir(self._where(path))
            elif found.type != fs.FileType.NotFound:
                self._system.delete_file(self._where(path))

        self._write(path, delete)

    def _where(self, path: str) -> str:
        return _below(self._path, path)

    def _info(self, path: str) -> Any:
        try:
            found = self._system.get_file_info(self._where(path))
        except OSError as error:
            if "ACCESS_DENIED during Head" in str(error):  # only a listing says why, as for a clock
                self._listed(path.rpartition("/")[0])
            raise
        if found.type == fs.FileType.NotFound:
            self._confirm_missing(path)
        return found

    def _confirm_missing(self, path: str) -> None:
        # A missing bucket answers 404 too, as does a gateway without its server. A listing fails.
        parent, _, name = path.rpartition("/")
        if any(one.is_file and one.base_name == name for one in self._listed(parent)):
            raise OSError("the file is listed, but the server did not find it")

    def _names(self, path: str, on_step: OnStep) -> list[str]:
        root, found = self._where(path), self._listed(path)
        if self._lists_all:  # the short listing has shown that the server answers
            on_step(LISTING_S)
            found = self._listed(path, recursive=True)
        names = set()
        for one in found:
            name, slash, _ = one.path.removeprefix(root).strip("/").partition("/")
            if name and (path or slash or not one.is_file):
                names.add(name)
        return sorted(names)

    def _listed(self, path: str, recursive: bool = False) -> list[Any]:
        # On S3, `allow_not_found` would make a missing bucket look empty.
        selector = fs.FileSelector(self._where(path), self._system.type_name != "s3", recursive)
        try:
            found = list(self._system.get_file_info(selector))
        except FileNotFoundError:
            return []
        if not found and self._system.type_name in ("gcs", "abfs"):
            self._confirm_bucket()
        return found

    def _confirm_bucket(self) -> None:
        bucket = self._path.partition("/")[0]
        try:
            found = self._system.get_file_info(bucket)
        except OSError as error:
            if advice_for(str(error)):  # rights to the files need not include their bucket
                return
            raise
        if found.type == fs.FileType.NotFound:
            raise OSError(f"Bucket '{bucket}' not found")

    def _read(self, path: str, send: Callable[[OnStep], T]) -> T:
        where = f"{self.name}/{path}"
        return self._ask(send, f"read {where}", partial(ReadFailedError, where), may_overlap=True)

    def _write(self, path: str, send: Callable[[OnStep], None]) -> None:
        where = f"{self.name}/{path}"
        # Otherwise a late attempt could empty the file that a later one has written.
        may_overlap = self.atomic_writes and not self._begins_empty
        self._ask(send, f"write {where}", partial(RefusedWriteError, where), may_overlap)

    def _ask(
        self,
        send: Callable[[OnStep], T],
        what: str,
        refusal: Callable[..., StorageError],
        may_overlap: bool,
    ) -> T:
        def classified(on_step: OnStep) -> T:
            is_repeatable = self.atomic_writes
            return attempt(partial(send, on_step), what, self._uri, refusal, is_repeatable)

        times_out = self._system.type_name == "s3"
        return self._retrying(Request(what, classified, times_out, may_overlap))
