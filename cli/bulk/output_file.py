"""Replaces a file in one step, without widening who may read it."""

from __future__ import annotations

import os
import secrets
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

ACCESS_LIST = "system.posix_acl_access"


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
    temporary.touch(0o600 if path.exists() else 0o666, exist_ok=False)
    try:
        yield temporary
        with suppress(OSError):  # the file is new, or its file system has no permissions
            _copy_access(path, temporary)
        temporary.replace(choose(path))
    finally:
        temporary.unlink(missing_ok=True)


def _copy_access(old: Path, new: Path) -> None:
    before = old.stat()
    for owner, group in ((-1, before.st_gid), (before.st_uid, -1)):
        with suppress(OSError):
            os.chown(new, owner, group)
    if sys.platform == "linux":
        with suppress(OSError):
            os.removexattr(new, ACCESS_LIST)  # inherited from the folder
        with suppress(OSError):
            os.setxattr(new, ACCESS_LIST, os.getxattr(old, ACCESS_LIST))
    mode = before.st_mode & 0o777
    if new.stat().st_gid != before.st_gid:  # another group gets only what everybody had
        mode &= 0o707 | (mode & 0o7) << 3
    new.chmod(mode)
