"""Connects a program to a Ray that `dynamo-ray start` has launched, and undoes that afterwards.

Ray takes its token from the environment, where subprocesses of the program need it too. So these
variables last as long as the connection. RAY_ADDRESS is never set, because it would outlive the Ray
in the program's subprocesses.
"""

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from typing import Any

from dynamo_ray.actors.ray_cluster import local_ray


class _Joined:
    """The folder of the Ray that this process has joined, and the (old, new) changed variables."""

    temp_dir = ""
    changes: Mapping[str, tuple[str | None, str | None]] = {}


@contextmanager
def launched(instance: Mapping[str, Any]) -> Iterator[None]:
    """Give the block, which connects to the Ray `instance`, the environment that it needs."""
    before = dict(os.environ)
    local_ray.use({key: value for key, value in instance.items() if key != "address"})
    pairs = {name: (before.get(name), os.environ.get(name)) for name in {*before, *os.environ}}
    _Joined.changes = {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}
    try:
        yield
    except BaseException:
        _restore()
        raise
    _Joined.temp_dir = instance["temp_dir"]
    _restore_after_shutdown()


def has_ended() -> bool:
    """Return whether this process is still connected to a launched Ray that has been stopped."""
    return bool(_Joined.temp_dir) and not os.path.exists(_Joined.temp_dir)


def leave_ended() -> None:
    """Disconnect from a launched Ray that has been stopped, since calls to it would hang."""
    if _Joined.temp_dir:
        ray = sys.modules["ray"]
        if has_ended():
            ray.shutdown()
        if not ray.is_initialized():  # the program may have imported `shutdown` by name
            _restore()


def _restore_after_shutdown() -> None:
    ray: Any = sys.modules["ray"]
    shutdown = ray.shutdown

    @wraps(shutdown)
    def shutdown_and_restore(*args: Any, **options: Any) -> None:
        if ray.shutdown is shutdown_and_restore:
            ray.shutdown = shutdown
        shutdown(*args, **options)
        _restore()

    ray.shutdown = shutdown_and_restore


def _restore() -> None:
    changes, _Joined.changes, _Joined.temp_dir = _Joined.changes, {}, ""
    for name, (old, new) in changes.items():
        if os.environ.get(name) != new:  # the program has set it since
            continue
        if old is None:
            del os.environ[name]
        else:
            os.environ[name] = old
    if changes:
        local_ray.apply_settings()
