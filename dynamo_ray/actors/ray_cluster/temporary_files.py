"""Keeps the system from deleting a running member's files, if they are in a temporary folder.

Many systems delete what was unused there for some days. systemd-tmpfiles skips what is locked with
flock, which holds even after a long sleep of the machine. Other cleaners go by a file's times.
"""

import fcntl
import os
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from dynamo_ray.actors.ray_cluster.interpreter import COPY
from dynamo_ray.ray_adapter import ray_internals
from dynamo_ray.wire.tls import encryption

RENEW_S = 3600.0
FOLDERS = ("/tmp", "/var/tmp", "/dev/shm", "/var/folders")  # the last is macOS's TMPDIR
# The variables that name files without which a member cannot restart.
VARIABLES = (
    "RAY_AUTH_TOKEN_PATH",
    "RAY_TLS_CA_CERT",
    "RAY_TLS_SERVER_CERT",
    "RAY_TLS_SERVER_KEY",
    encryption.ENVIRONMENT,
)


def is_temporary(path: Path) -> bool:
    """Return whether `path` is below a folder that systems clean."""
    parents = Path(os.path.realpath(path)).parents
    return any(Path(folder).resolve() in parents for folder in FOLDERS)


def protect(data_dir: str, stopping: threading.Event) -> None:
    """Protect this member's files until `stopping`. `data_dir` is a node's own directory, or ""."""
    while not stopping.is_set():
        with in_use(_needed(data_dir)):  # anew each time, as a file may have been replaced
            stopping.wait(RENEW_S)


def _needed(data_dir: str) -> Iterator[Path]:
    if session := ray_internals.session_dir():
        yield Path(session)
        yield from map(Path(session).with_name, ("session_latest", "ray_current_cluster", COPY))
    for name in VARIABLES:
        if (path := Path(os.environ.get(name, ""))).is_absolute():
            yield from filter(os.path.isfile, path.glob("*")) if os.path.isdir(path) else [path]
    if data_dir:
        yield Path(data_dir)
        # Not the cluster's whole directory, whose lock the nodes take in turns.
        yield from filter(os.path.isfile, Path(data_dir).parent.glob("*"))


@contextmanager
def in_use(paths: Iterable[Path]) -> Iterator[None]:
    """Mark the temporary ones of these files and folders as just used, and lock them meanwhile."""
    with ExitStack() as locks:
        for path in filter(is_temporary, paths):
            with suppress(OSError):  # it is missing, or the cleaner has locked it just now
                descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
                locks.callback(os.close, descriptor)
                fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            _renew(path)
            for folder, folders, files in () if os.path.islink(path) else os.walk(path):
                for name in (*folders, *files):
                    _renew(Path(folder, name))
        yield


def _renew(path: Path) -> None:
    """Set the access time of an idle file. The modification time stays, as members go by it."""
    with suppress(OSError):
        found = path.lstat()
        if max(found.st_atime, found.st_mtime) < time.time() - RENEW_S:
            os.utime(path, ns=(time.time_ns(), found.st_mtime_ns), follow_symlinks=False)
