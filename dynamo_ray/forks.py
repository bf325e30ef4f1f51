"""Keeps a forked process from using the state of its parent.

Python's fork hooks are not enough for that, because servers such as uWSGI fork without running
them. So state is also tied to the process id.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any, TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")

_resets: list[Callable[[], object]] = []
_reset_in = os.getpid()
_tables: WeakValueDictionary[int, PerProcess[Any]] = WeakValueDictionary()
_inherited: list[object] = []


class PerProcess(dict[int, T]):
    """Values by process id.

    Those of other processes must be neither used nor freed, because they share their sockets.
    """

    def __init__(self) -> None:
        _tables[id(self)] = self


def on_fork(reset: Callable[[], object]) -> None:
    """Call `reset` in each forked process, at the latest in `notice`. It may be called twice."""
    _resets.append(reset)


def notice() -> None:
    """Call the functions of `on_fork`, if this process was forked without Python's hooks."""
    if _reset_in != os.getpid():
        _reset()


def may_fork_without_hooks() -> bool:
    """Return whether this is the process from which uWSGI forks its workers."""
    worker_id = getattr(sys.modules.get("uwsgi"), "worker_id", None)
    return worker_id is not None and worker_id() == 0


def _reset() -> None:
    global _reset_in
    for reset in _resets:
        reset()
    _reset_in = os.getpid()  # only now, so that no other thread goes on too early


def _after_fork() -> None:
    for table in list(_tables.values()):
        if os.getpid() in table:  # an ancestor that has exited had the same id
            _inherited.append(table.pop(os.getpid()))
    _reset()


os.register_at_fork(after_in_child=_after_fork)
