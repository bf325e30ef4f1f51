"""Lazy imports: a package imports each of its public names on first use."""

# The fork hooks of this module and of `logging`, which it imports, take locks that an import may
# need. Hooks that were registered later run earlier, so theirs must be registered first.
import concurrent.futures.thread  # noqa: F401
import importlib
import os
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from time import sleep
from typing import Any

# The packages whose modules a client or a codec may import at any time.
PACKAGES = frozenset({"dynamo_ray", "msgpack", "pyarrow", "cloudpickle", "torch", "encodings"})
IMPORT_S = 30.0
POLL_S = 0.005


def names_from(package: str, homes: Mapping[str, Iterable[str]]) -> Callable[[str], Any]:
    """Return a module-level `__getattr__` for `package` that imports names on first access.

    `homes` maps each submodule to the names that it provides.
    """
    home_of = {name: home for home, names in homes.items() for name in names}

    def get(name: str) -> Any:
        if name not in home_of:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        found = getattr(importlib.import_module(f"{package}.{home_of[name]}"), name)
        setattr(sys.modules[package], name, found)
        return found

    return get


def _finish_imports() -> None:
    """Before a fork, wait for other threads' imports, whose locks would deadlock the child."""
    for _ in range(round(IMPORT_S / POLL_S)):  # a test may have mocked the clock
        if not _is_another_thread_importing():
            return
        sleep(POLL_S)


def _is_another_thread_importing() -> bool:
    # `sys.modules` would not do, because a module is locked before it appears there.
    locks = getattr(sys.modules["importlib._bootstrap"], "_module_locks", {}).copy()
    ours = (lock() for name, lock in locks.items() if name.partition(".")[0] in PACKAGES)
    return any(getattr(lock, "owner", None) not in (None, threading.get_ident()) for lock in ours)


# The store does not work on Windows, but every run of pytest imports this module for our plugin.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_finish_imports)
