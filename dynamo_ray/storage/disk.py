"""The file system interface of the storage package, and its implementation for real disks.

All file access goes through `Disk`, so the same code also runs on a simulated disk. Paths are
relative to the data directory, and "" is the directory itself.

A disk gives three guarantees: `sync` makes a file's content durable, `sync_dir` makes a directory's
entries durable, and a rename is atomic. Unsynced data survives a process crash, but a power loss
may drop, tear, zero or reorder it.

Methods may be called from several threads, and a file may be synced while it is appended to.
"""

import errno
import fcntl
import math
import os
import re
import stat
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

from dynamo_ray.core.leases import Holder
from dynamo_ray.process import leases
from dynamo_ray.storage.empty_folders import remove_if_empty
from dynamo_ray.storage.errors import (
    DirectoryInUseError,
    InUseElsewhereError,
    ReadFailedError,
    StorageError,
    SyncFailedError,
    UnsafePathError,
    WriteFailedError,
    missing_file,
)

SAFE_PART = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,127}\Z")
# O_NONBLOCK keeps open() from blocking on a named pipe. Regular files ignore the flag.
FLAGS = os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK
# Reading a huge sparse file would exhaust memory, so a read above SPARSE_BYTES is refused if it is
# more than SPARSE_RATIO times the allocated size. Valid files never compress that well, because
# each value is stored with a few hundred incompressible bytes.
SPARSE_BYTES = 64 << 20
SPARSE_RATIO = 4096
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
# On macOS, fsync leaves the bytes in the drive's own cache. F_FULLFSYNC does not, but not every
# file system supports it.
FULL_SYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
NO_FULL_SYNC = {errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY}
# With these errors a file could not even be opened, so no fsync has failed and dropped data.
NOT_OPENED = {errno.ENOENT, errno.EMFILE, errno.ENFILE}

# A lease covers all of this process's access to its directory, and to the folders in it.
LOCK = "LOCK"
_leases = weakref.WeakValueDictionary[Path, leases.Lease]()


class Folder(Protocol):
    """The interface to a local or remote directory. It writes whole files and cannot append.

    I/O errors raise ReadFailedError, WriteFailedError or SyncFailedError. Reading a file that does
    not exist raises MissingFileError.
    """

    @property
    def name(self) -> str: ...

    @property
    def atomic_writes(self) -> bool:
        """True if a file becomes visible only when it is complete, as in an object store."""

    def read(self, path: str, start: int = 0, size: int | None = None) -> bytes:
        """Return up to `size` bytes of the file from offset `start`, or all if `size` is None."""

    def size(self, path: str) -> int:
        """Return the file's size in bytes. Raises MissingFileError if it does not exist."""

    def exists(self, path: str) -> bool: ...

    def names(self, path: str) -> list[str]:
        """Return the sorted names in a directory, or [] if the directory does not exist."""

    def make_dir(self, path: str) -> None:
        """Create a directory unless it exists."""

    def write(self, path: str, parts: Iterable[bytes]) -> None:
        """Create or replace a file, with the concatenated `parts` as its content."""

    def sync(self, path: str) -> None:
        """Fsync the file. A failure raises SyncFailedError, and must not be retried.

        Raises WriteFailedError if the file is gone, or the process has no descriptor for it.
        """

    def sync_dir(self, path: str) -> None:
        """Fsync a directory, to make the creation, renaming and removal of its files durable."""

    def rename(self, before: str, after: str) -> None:
        """Rename the file `before` to `after` atomically, replacing `after` if it exists."""

    def remove(self, path: str) -> None:
        """Remove a file or an empty directory, if it exists."""


class Disk(Folder, Protocol):
    def append(self, path: str, content: bytes) -> None:
        """Append to an existing file. If this fails, part of `content` may have been written."""

    def truncate(self, path: str, size: int) -> None:
        """Truncate the file to `size` bytes."""

    def lock(self, path: str) -> None:
        """Lock the directory until `close`, using `path` as the lock file.

        Raises DirectoryInUseError if another process holds the lock, on any machine.
        """

    def close(self) -> None:
        """Close all files and release the lock. Idempotent."""


class SparseFileError(OSError):
    """A file is far longer than the space that it occupies."""


class FileHandle:
    __slots__ = ("fd",)

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def __del__(self) -> None:
        with suppress(OSError):
            os.close(self.fd)


class RealDisk:
    """Reads and writes the files in the local directory `root`, without following symlinks in it.

    If `create` is true, a missing `root` is created.
    """

    atomic_writes = False

    def __init__(self, root: str | Path, *, create: bool = True) -> None:
        self.name = str(root)
        is_new = create and not os.path.isdir(root)
        new_parents = [one for one in Path(root).parents if is_new and not os.path.isdir(one)]
        try:
            if create:
                os.makedirs(root, mode=0o700, exist_ok=True)
            self._root = FileHandle(os.open(root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        except OSError as error:
            if not create:
                raise ReadFailedError(self.name, _reason(error)) from error
            raise WriteFailedError(self.name, 0, _reason(error)) from error
        if is_new:
            _sync_parent(self.name)
        for parent in new_parents:
            if os.access(parent.parent, os.R_OK):
                _sync_parent(str(parent))
        self._place = Path(root).absolute()
        self._open: dict[str, FileHandle] = {}
        self._lock: FileHandle | None = None
        self._lease = _lease_on(self._place) or _lease_on(self._place.parent)
        self._release: Callable[[], object] | None = None

    @property
    def lease_end_s(self) -> float:
        """The time until which C code may append, or 0 if the lease must be renewed first."""
        end_s = math.inf if self._lease is None else self._lease.end_s
        return end_s if leases.now_s() < end_s else 0.0

    @property
    def lost_to(self) -> str:
        """The machine or process that has taken over the directory, or ""."""
        return "" if self._lease is None else self._lease.lost_to

    def read(self, path: str, start: int = 0, size: int | None = None) -> bytes:
        with self._reading(path) as fd:
            found = os.fstat(fd)
            end = found.st_size if size is None else min(start + size, found.st_size)
            _refuse_sparse(end - start, found)
            return _read_all(fd, start, end)

    def size(self, path: str) -> int:
        with self._reading(path) as fd:
            return os.fstat(fd).st_size

    def exists(self, path: str) -> bool:
        try:
            with self._parent(path) as (parent, name):
                os.stat(name, dir_fd=parent, follow_symlinks=False)
        except OSError:
            return False
        return True

    def names(self, path: str) -> list[str]:
        try:
            with self._directory(path) as fd:
                return sorted(os.listdir(fd))
        except FileNotFoundError:
            return []
        except OSError as error:
            raise ReadFailedError(self._where(path), _reason(error)) from error

    def make_dir(self, path: str) -> None:
        with self._writing(path, even_if_full=True), self._parent(path) as (parent, name):
            with suppress(FileExistsError):
                os.mkdir(name, mode=0o700, dir_fd=parent)
        with self._writing(path, even_if_full=True), self._directory(path):
            pass

    def write(self, path: str, parts: Iterable[bytes]) -> None:
        written = 0
        try:
            self.check_lease()
            with self._opened(path, os.O_WRONLY | os.O_CREAT) as fd:
                os.ftruncate(fd, 0)
                for part in parts:
                    self.check_lease()
                    count, failure = _write_all(fd, part)
                    written += count
                    if failure is not None:
                        raise failure
        except OSError as error:
            raise WriteFailedError(self._where(path), written, _reason(error)) from error

    def append(self, path: str, content: bytes) -> None:
        try:
            self.check_lease()
            handle = self._open.get(path) or self._keep_open(path)
        except OSError as error:
            raise WriteFailedError(self._where(path), 0, _reason(error)) from error
        count, failure = _write_all(handle.fd, content)
        if failure is not None:
            raise WriteFailedError(self._where(path), count, _reason(failure)) from failure
        if not _has_name(handle.fd):  # rule named-files
            advice = "see `dynamo-ray status` before you stop the node"
            raise WriteFailedError(self._where(path), count, "the file was deleted", advice)
        try:
            self.check_lease()  # the process may have been paused since the first check
        except OSError as error:
            raise WriteFailedError(self._where(path), count, _reason(error)) from error

    def loss_of(self, path: str, min_size: int = 0) -> str:
        """Say why another process would not find `path` as this one has it, or return ""."""
        handle = self._open.get(path) if path else self._root
        try:
            found = os.stat(path or self._place, dir_fd=self._root.fd)
            if handle is not None and not os.path.samestat(found, os.fstat(handle.fd)):
                return f"{self._where(path)} was replaced"
        except FileNotFoundError, NotADirectoryError:
            return f"{self._where(path)} was deleted or moved"
        except OSError as error:
            return f"{self._where(path)} cannot be reached ({_reason(error)})"
        return f"{self._where(path)} was cut short" if found.st_size < min_size else ""

    def appending(self, path: str) -> FileHandle | None:
        """Return the open file that `append` writes to, if it has been opened."""
        return self._open.get(path)

    def truncate(self, path: str, size: int) -> None:
        with self._writing(path, even_if_full=True):
            os.ftruncate((self._open.get(path) or self._keep_open(path)).fd, size)

    def sync(self, path: str) -> None:
        try:
            handle = self._open.get(path) or self._handle(path, os.O_RDONLY)
            _sync(handle.fd)
        except OSError as error:
            raise self._sync_error(path, error) from error
        # Over a stalled network, the bytes may have arrived after another machine read the file.
        with suppress(OSError):
            self.check_lease()
        if self.lost_to:
            raise SyncFailedError(self._where(path), f"{self.lost_to} has taken over the directory")

    def sync_dir(self, path: str) -> None:
        try:
            with self._directory(path) as fd:
                _sync(fd)
        except OSError as error:
            raise self._sync_error(path, error) from error

    def rename(self, before: str, after: str) -> None:
        self._open.pop(before, None)
        self._open.pop(after, None)
        with (
            self._writing(after),
            self._parent(before) as (source, old),
            self._parent(after) as (target, new),
        ):
            os.rename(old, new, src_dir_fd=source, dst_dir_fd=target)

    def remove(self, path: str) -> None:
        self._open.pop(path, None)
        with self._writing(path, even_if_full=True), suppress(FileNotFoundError):
            with self._parent(path) as (parent, name):
                found = os.stat(name, dir_fd=parent, follow_symlinks=False)
                if stat.S_ISDIR(found.st_mode):
                    remove_if_empty(name, dir_fd=parent, is_own=True)
                else:
                    os.unlink(name, dir_fd=parent)

    def lock(self, path: str) -> None:
        with self._writing(path, even_if_full=True):
            handle = self._handle(path, os.O_RDWR | os.O_CREAT)
        self._flock(handle, fcntl.LOCK_EX)
        if outer := _lease_on(self._place.parent):
            self._lease = outer
            return
        self._time_siblings()
        try:
            self._lease = _leases[self._place] = leases.Lease(self._place, path)
        except (leases.LeaseHeldError, OSError) as error:
            self._lock = None
            del handle  # the traceback would keep the file locked
            if isinstance(error, OSError):
                raise WriteFailedError(self.name, 0, _reason(error)) from error
            raise self._in_use_by(error.holder) from None
        self._lease.sign(handle.fd)
        self._release = release = weakref.finalize(self, self._lease.release)
        release.atexit = False  # other threads may write until the process has ended

    def share(self, path: str) -> None:
        """Take a shared lock on the file `path`. Raises DirectoryInUseError if a node holds it."""
        try:
            self._flock(self._handle(path, os.O_RDONLY), fcntl.LOCK_SH)
        except FileNotFoundError:
            return  # no process has ever locked it
        except OSError as error:
            raise ReadFailedError(self._where(path), _reason(error)) from error
        self._time_siblings()
        if holder := leases.watch([self._place]):
            raise self._in_use_by(holder)

    def mtime_ms(self, path: str) -> int:
        """Return the file's modification time in milliseconds since the Unix epoch."""
        with self._reading(path) as fd:
            return os.fstat(fd).st_mtime_ns // 1_000_000

    def room(self) -> tuple[int, int] | None:
        """Return the file system's (free bytes, total bytes), or None if they are unknown."""
        try:
            found = os.fstatvfs(self._root.fd)
        except OSError:
            return None
        return found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize

    def close(self) -> None:
        self._open.clear()
        if self._release is not None:
            self._release()
        self._lock = None

    def check_lease(self, even_if_full: bool = False) -> None:
        """Raise OSError if another machine may have the directory (rule one-holder)."""
        if self._lease is not None:
            self._lease.check(even_if_full)

    def _time_siblings(self) -> None:
        """Look at the other nodes' leases too, so that a command waits only once for all."""
        if leases.remote_holders(self._place):
            for folder in self._place.parent.glob("*/"):
                leases.remote_holders(folder)

    def _in_use_by(self, holder: Holder) -> DirectoryInUseError:
        return InUseElsewhereError(
            f"the data directory {self.name} is in use on machine {holder.host}; stop its node"
            " there first, or use another data directory"
        )

    def _flock(self, handle: FileHandle, how: int) -> None:
        try:
            fcntl.flock(handle.fd, how | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):  # SMB reports EACCES
                raise DirectoryInUseError(
                    f"the data directory {self.name} cannot be locked ({_reason(error)}); use a"
                    " directory on a file system that supports file locks, such as a local disk"
                ) from error
            for one in leases.holders(self._place):
                if one.machine != leases.machine():
                    raise self._in_use_by(one) from error
            holder = os.pread(handle.fd, 20, 0).decode("ascii", "replace").strip() or "unknown"
            raise DirectoryInUseError(
                f"the data directory {self.name} is in use by another node (pid {holder});"
                " stop that node first, or give this node its own data directory"
            ) from error
        self._lock = handle

    def _where(self, path: str) -> str:
        return os.path.join(self.name, path) if path else self.name

    def _sync_error(self, path: str, error: OSError) -> StorageError:
        if error.errno in NOT_OPENED:
            return WriteFailedError(self._where(path), 0, _reason(error))
        return SyncFailedError(self._where(path), _reason(error))

    def opened(self, path: str) -> FileHandle:
        """Open a file for reading. Deleting it frees no space until the handle is dropped."""
        return self._handle(path, os.O_RDONLY)

    def _keep_open(self, path: str) -> FileHandle:
        handle = self._handle(path, os.O_WRONLY | os.O_APPEND)
        self._open[path] = handle
        return handle

    @contextmanager
    def _opened(self, path: str, flags: int) -> Iterator[int]:
        handle = self._handle(path, flags)
        yield handle.fd

    def _handle(self, path: str, flags: int) -> FileHandle:
        with self._parent(path) as (parent, name):
            try:
                handle = FileHandle(os.open(name, flags | FLAGS, 0o600, dir_fd=parent))
            except OSError as error:
                raise self._unsafe_or(path, error) from error
        if not stat.S_ISREG(os.fstat(handle.fd).st_mode):
            raise UnsafePathError(f"{self._where(path)} is not a regular file; remove it")
        return handle

    @contextmanager
    def _parent(self, path: str) -> Iterator[tuple[int, str]]:
        check_path(path)
        directory, _, name = path.rpartition("/")
        with self._directory(directory) as fd:
            yield fd, name

    @contextmanager
    def _directory(self, path: str) -> Iterator[int]:
        handle = self._root
        if path:
            check_path(path)
        for part in path.split("/") if path else ():
            try:
                handle = FileHandle(
                    os.open(part, os.O_RDONLY | os.O_DIRECTORY | FLAGS, dir_fd=handle.fd)
                )
            except OSError as error:
                raise self._unsafe_or(path, error) from error
        yield handle.fd

    @contextmanager
    def _reading(self, path: str) -> Iterator[int]:
        try:
            with self._opened(path, os.O_RDONLY) as fd:
                yield fd
        except FileNotFoundError as error:
            raise missing_file(self._where(path)) from error
        except OSError as error:
            raise ReadFailedError(self._where(path), _reason(error)) from error

    @contextmanager
    def _writing(self, path: str, even_if_full: bool = False) -> Iterator[None]:
        try:
            self.check_lease(even_if_full)
            yield
        except OSError as error:
            raise WriteFailedError(self._where(path), 0, _reason(error)) from error

    def _unsafe_or(self, path: str, error: OSError) -> Exception:
        if error.errno in (errno.ELOOP, errno.EMLINK, errno.ENOTDIR, errno.ENXIO):
            where = self._where(path)
            return UnsafePathError(f"{where} is not a regular file or directory; remove it")
        return error


def check_path(path: str) -> None:
    """Raise UnsafePathError if `path` is absolute, or contains ".." or unsafe characters."""
    if not all(map(SAFE_PART.match, path.split("/"))):
        raise UnsafePathError(
            f"unsafe path {path!r}; use a relative path whose names consist of 1 to 128 ASCII"
            " letters, digits, '_', '.' or '-', and do not start with '.' or '-'"
        )


def _lease_on(folder: Path) -> leases.Lease | None:
    lease = _leases.get(folder)
    return None if lease is None or lease.is_released else lease


def _reason(error: OSError) -> str:
    return os.strerror(error.errno) if error.errno else str(error)


def size_or_zero(disk: Folder, path: str) -> int:
    with suppress(StorageError):
        return disk.size(path)
    return 0


def disk_at(folder: Path) -> RealDisk:
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    return RealDisk(folder)


def boot_id() -> str:
    try:
        return BOOT_ID.read_text().strip()
    except OSError:
        return ""


def _refuse_sparse(size: int, found: os.stat_result) -> None:
    on_disk = found.st_blocks * 512
    if size > max(SPARSE_BYTES, on_disk * SPARSE_RATIO):
        raise SparseFileError(
            f"the file is sparse and probably corrupt: its length is {found.st_size:,} bytes,"
            f" but it occupies only {on_disk:,} bytes on disk"
        )


def _read_all(fd: int, start: int, end: int) -> bytes:
    parts = []
    while start < end:
        part = os.pread(fd, min(end - start, 1 << 30), start)
        if not part:
            break
        parts.append(part)
        start += len(part)
    return parts[0] if len(parts) == 1 else b"".join(parts)


def _write_all(fd: int, content: bytes) -> tuple[int, OSError | None]:
    written, total = 0, len(content)
    try:
        written = os.write(fd, content)
        while written < total:
            count = os.write(fd, memoryview(content)[written:])
            if not count:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            written += count
    except OSError as error:
        return written, error
    return written, None


def _has_name(fd: int) -> bool:
    try:
        return os.fstat(fd).st_nlink > 0
    except OSError:  # NFS answers so for a file that another machine has deleted
        return False


def _sync(fd: int) -> None:
    if FULL_SYNC is not None:
        try:
            fcntl.fcntl(fd, FULL_SYNC)
            return
        except OSError as error:
            if error.errno not in NO_FULL_SYNC:
                raise
    os.fsync(fd)


def _sync_parent(path: str) -> None:
    try:
        handle = FileHandle(
            os.open(os.path.dirname(os.path.abspath(path)), os.O_RDONLY | os.O_CLOEXEC)
        )
        _sync(handle.fd)
    except OSError as error:
        raise SyncFailedError(path, _reason(error)) from error
