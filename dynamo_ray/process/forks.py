"""Keeps a forked process from using the state of its parent.

Forks are detected by `os.register_at_fork` hooks, and by process id, as uWSGI skips those hooks.
"""

import os
import sys
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from dynamo_ray.ray_adapter import ray_internals

T = TypeVar("T")
FORKED_WITHOUT_EXEC = 0x40  # Linux's PF_FORKNOEXEC
RAY_THREAD = "worker.io"  # every driver and worker of Ray has a thread of this name

_resets: list[Callable[[], object]] = []
_reset_in = os.getpid()
_tables: WeakValueDictionary[int, PerProcess[Any]] = WeakValueDictionary()
_inherited: list[object] = []


class PerProcess(dict[int, T]):
    """A dict keyed by process id, so that a forked child does not use its parent's value.

    The parent's entry stays in the child: freeing it would disturb sockets that the parent uses.
    """

    def __init__(self) -> None:
        _tables[id(self)] = self


def on_fork(reset: Callable[[], object]) -> None:
    """Register the callback `reset` to run in each forked child. It may run twice for one fork."""
    _resets.append(reset)


def notice() -> None:
    """Run the `on_fork` callbacks now, if this process was forked without Python's fork hooks."""
    if _reset_in != os.getpid():
        _reset()


def may_fork_without_hooks() -> bool:
    """Return whether this is the process from which uWSGI forks its workers."""
    worker_id = getattr(sys.modules.get("uwsgi"), "worker_id", None)
    return worker_id is not None and worker_id() == 0


def has_inherited_ray() -> bool:
    """Return whether this process is a forked child that still has its parent's Ray connection.

    The check works even if the fork happened before this module was imported.
    """
    worker = ray_internals.connected_worker()
    return worker is not None and _is_inherited(worker, os.getpid())


@lru_cache(maxsize=1)
def _is_inherited(worker: Any, pid: int) -> bool:
    return _has_lost_ray_threads() or _is_log_of_another(worker, pid)


def _has_lost_ray_threads() -> bool:
    """Return whether this process is a forked child without Ray's threads, according to /proc."""
    try:
        flags = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[6])
        threads = list(Path("/proc/self/task").iterdir())
    except OSError:
        return False
    return bool(flags & FORKED_WITHOUT_EXEC) and RAY_THREAD not in map(_name_of, threads)


def _name_of(thread: Path) -> str:
    try:
        return (thread / "comm").read_text(errors="replace").strip()
    except OSError:  # it has ended
        return ""


def _is_log_of_another(worker: Any, pid: int) -> bool:
    """Detect a fork: return whether the Ray worker's log files are named after a different pid."""
    try:
        pids = ray_internals.pids_in_log_names(worker)
    except OSError:
        return False
    return bool(pids) and str(pid) not in pids


def _reset() -> None:
    global _reset_in
    _is_inherited.cache_clear()
    for reset in _resets:
        reset()
    _reset_in = os.getpid()  # only now, so that no other thread goes on too early


def _after_fork() -> None:
    for table in list(_tables.values()):
        if os.getpid() in table:  # an ancestor that has exited had the same id
            _inherited.append(table.pop(os.getpid()))
    _reset()


os.register_at_fork(after_in_child=_after_fork)
