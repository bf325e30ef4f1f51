"""Lock files that keep two processes from starting or stopping one cluster at the same time."""

import errno
import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple, TextIO

from dynamo_ray.core import cluster_state
from dynamo_ray.errors import ClusterExistsError, DataDirectoryError
from dynamo_ray.process import leases
from dynamo_ray.profiles.files import NAME_PATTERN, NO_SPACE, advice_for, home

TRIES, RETRY_S = 10, 0.01
_held: ContextVar[frozenset[str]] = ContextVar("held", default=frozenset())


def is_held(folder: str | os.PathLike[str]) -> bool:
    """Return whether a node seems to run in a cluster's data directory, on any machine."""
    return any(
        is_locked(path.parent) or any(map(leases.seems_alive, leases.remote_holders(path.parent)))
        for path in Path(folder).glob("*/LOCK")
    )


def is_locked(node: Path) -> bool:
    return _holder(node / "LOCK") is not None


class StartStopLock(NamedTuple):
    process: str
    name: str
    is_stop: bool
    host: str = ""  # if the process is on another machine

    @property
    def is_own(self) -> bool:
        return self.process == str(os.getpid()) and not self.host

    def __str__(self) -> str:
        act = "stopped" if self.is_stop else "started"
        who = f"on machine {self.host}" if self.host else f"by process {self.process}"
        return f"cluster {self.name!r} is being {act} right now {who}"


@contextmanager
def starting(what: str, name: str, wait: bool = False) -> Iterator[None]:
    """Hold the lock that prevents concurrent startups of the cluster `name`.

    `what` is the thing to lock: the cluster's name or its data directory.
    Raises ClusterExistsError if another process holds the lock; with `wait`, blocks instead.
    Raises DataDirectoryError if the lock file cannot be created.
    """
    path = _lock_path(what)
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        advice = "set DYNAMO_RAY_HOME to a writable directory"
        if error.errno in (errno.EMFILE, errno.ENFILE, *NO_SPACE):  # another lacks the clusters
            advice = advice_for(error)
        raise DataDirectoryError(
            f"cannot write to the profile directory {home()} ({error.strerror}); {advice}"
        ) from error
    try:
        with os.fdopen(descriptor, "r+") as file:
            try:
                _lock(file, wait)
            except BlockingIOError as error:
                raise _busy(name, _read_holder(file, name, path)) from error
            except OSError:  # the file system does not support locks; continue without one
                pass
            # If the lock file was deleted while we waited, its lock protects nothing. In that case,
            # start over with a new file.
            if _is_at(path, file):
                with _leased(path, name, wait), _record_holder(file, name):
                    before = _held.set(_held.get() | {what})
                    try:
                        yield
                    finally:
                        _held.reset(before)
            else:
                with starting(what, name, wait):
                    yield
    finally:
        _remove_unlocked()


def is_starting_here(what: str) -> bool:
    """Return whether the caller is inside `starting(what, ...)`."""
    return what in _held.get()


@contextmanager
def _leased(path: Path, name: str, wait: bool) -> Iterator[None]:
    """Keep out the machines that share the lock file `path`, but do not see that it is locked."""
    with ExitStack() as stack:
        while True:
            try:
                with suppress(OSError):  # the nodes' own leases still protect the data
                    stack.callback(leases.Lease(path.parent, path.name, path.name).release)
                break
            except leases.LeaseHeldError as error:
                if not wait:
                    raise _busy(name, StartStopLock("?", name, False, error.holder.host)) from None
        yield


def _busy(name: str, holder: StartStopLock) -> ClusterExistsError:
    return ClusterExistsError(
        f"cannot start or delete cluster {name!r} now, because {holder};"
        f" {cluster_state.advice(name, cluster_state.State.STARTING)}"
    )


@contextmanager
def stopping(name: str) -> Iterator[None]:
    """Hold a cluster's lock file while it shuts down, so that other commands can see the shutdown.

    If another process holds the lock, continue without it.
    """
    path = _lock_path(name)
    with ExitStack() as stack:
        with suppress(OSError):
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            file = stack.enter_context(path.open("a+"))
            _lock(file, wait=False)
            stack.enter_context(_record_holder(file, name, is_stop=True))
        yield


def holder_of(name: str) -> StartStopLock | None:
    return _holder(_lock_path(name), name)


def under_way() -> dict[str, StartStopLock]:
    found = {}
    # A lock file contains no name right after it is locked.
    with suppress(OSError):
        for path in (home() / "starting").iterdir():
            if (holder := _holder(path)) and NAME_PATTERN.fullmatch(holder.name):
                if holder.name not in found or not holder.is_own:
                    found[holder.name] = holder
    return found


@contextmanager
def _record_holder(file: TextIO, name: str, is_stop: bool = False) -> Iterator[None]:
    file.truncate(0)
    with suppress(OSError):  # on a full disk, the lock works without its holder's name
        os.write(file.fileno(), f"{os.getpid()} {name}{' stops' if is_stop else ''}".encode())
    try:
        yield
    finally:
        file.truncate(0)


def _is_at(path: Path, file: TextIO) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _remove_unlocked() -> None:
    with suppress(OSError):
        for path in (home() / "starting").iterdir():
            if "_" in path.name or leases.remote_holders(path.parent, path.name):
                continue  # a lease, or a file that another machine may have locked
            with suppress(OSError), path.open() as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if _is_at(path, file):
                    path.unlink()


def _read_holder(file: TextIO, name: str, path: Path) -> StartStopLock:
    # The file is empty right after it is locked.
    file.seek(0)
    process, *rest = file.read().split() or ["?"]
    holders = leases.holders(path.parent, path.name)
    host = next((one.host for one in holders if one.machine != leases.machine()), "")
    return StartStopLock(process, rest[0] if rest else name, rest[1:] == ["stops"], host)


def _lock(file: TextIO, wait: bool) -> None:
    # Retry, because other processes lock the file briefly in order to read it.
    mode = fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB)
    for _ in range(TRIES):
        with suppress(BlockingIOError):
            return fcntl.flock(file, mode)
        time.sleep(RETRY_S)
    fcntl.flock(file, mode)


def _holder(path: Path, name: str = "?") -> StartStopLock | None:
    with suppress(OSError), path.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return _read_holder(file, name, path)
        if any(map(leases.seems_alive, leases.remote_holders(path.parent, path.name))):
            return _read_holder(file, name, path)
    return None


def _lock_path(what: str) -> Path:
    return home() / "starting" / sha256(what.encode()).hexdigest()[:32]
