"""Replaces a file durably in one step, with one that only its owner can read."""

import errno
import os
import secrets
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dynamo_ray.profiles.files import sync_folder

# A folder may be writable without being readable, and some file systems have no fsync.
CANNOT_SYNC = errno.EACCES, errno.EINVAL, errno.ENOTSUP


@contextmanager
def replacing(path: Path, choose: Callable[[Path], Path] = Path) -> Iterator[Path]:
    """Yield the path to write to. What was written replaces `path` if the block succeeds.

    `choose` is then given the file's real path, and may return another in the same folder.
    """
    if path.exists() and not path.is_file():  # such as a named pipe
        yield path
        return
    path = Path(os.path.realpath(path))  # a link may lead into a private folder
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    temporary.touch(0o600, exist_ok=False)
    try:
        yield temporary
        with temporary.open("rb") as file:
            with suppress(OSError):  # the file is new, or only root could keep its owner
                os.chown(temporary, path.stat().st_uid, -1)
            sync_output(file.fileno())
        temporary.replace(choose(path))
        with _if_possible():
            sync_folder(path.parent)
    finally:
        temporary.unlink(missing_ok=True)


def sync_output(fd: int) -> None:
    """Fsync an open file, unless it is one that has no fsync, such as a pipe."""
    if stat.S_ISREG(os.fstat(fd).st_mode):
        with _if_possible():
            os.fsync(fd)


@contextmanager
def _if_possible() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in CANNOT_SYNC:
            raise
