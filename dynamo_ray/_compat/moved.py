"""Keeps the module paths of earlier releases importable, for programs and pickles.

An import hook looks each path up in moved_modules.txt, and returns the module from its new place.

The hook exists only once `dynamo_ray` has been imported, and older Pythons let another thread look
for a submodule before that. So each module that has moved since release 0.10 also has a forwarder:
a small file at its old path, which waits for `dynamo_ray` and then does the hook's work.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from types import CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from importlib.abc import Loader
else:
    Loader = object  # importlib.abc takes as long to import as the rest of `import dynamo_ray`

# The old and new names of classes and functions. A module also has each under its old name once it
# has been imported by an old path.
_RENAMED = {
    "Call": "PreparedCall",
    "Charter": "ClusterConfig",
    "Door": "ListenerConfig",
    "Follower": "Autoscaler",
    "Following": "AutoscalingSetting",
    "FollowingRun": "AutoscalingRun",
    "Healer": "Repairer",
    "HealingError": "RepairError",
    "HealingSchedule": "CheckSchedule",
    "Lasting": "Stub",
    "Member": "MemberServer",
    "Release": "Confirmation",
    "SpareCapacity": "IdleTime",
    "SpareOrder": "CandidateOrder",
    "SpareVotes": "RetainedVotes",
    "Spares": "Candidates",
    "Speculation": "Hedging",
    "following_plan": "autoscaling_plan",
    "following_status": "autoscaling_status",
    "run_following": "run_autoscaling",
}


def _read_table() -> dict[str, str]:
    # Unlike `open`, the loader also reads from a zip file.
    loader: Any = __spec__.loader
    text = loader.get_data(os.path.join(os.path.dirname(__file__), "moved_modules.txt")).decode()
    return dict(line.split() for line in text.splitlines() if not line.startswith("#"))


MOVED = _read_table()


def _new_path(path: str) -> str | None:
    """Return the current path of a module that has moved, alone or with a package above it."""
    package, _, name = path.rpartition(".")
    if package == "cli" and "cli.interrupts" in sys.modules:  # ours, in a checkout
        return MOVED.get(f"dynamo_ray_{path}", "").removeprefix("dynamo_ray_")
    if not package.startswith("dynamo_ray"):
        return None
    if path in MOVED:
        return MOVED[path]
    new_package = _new_path(package)
    return f"{new_package}.{name}" if new_package else None


def _spec_of(path: str) -> ModuleSpec | None:
    """Find a module without importing its packages.

    An import hook runs under Python's global import lock, where an import could deadlock.
    """
    if new := _new_path(path):
        return _spec_of(new)
    if path in sys.modules:
        return sys.modules[path].__spec__
    package = path.rpartition(".")[0]
    if package in sys.modules:
        folders = getattr(sys.modules[package], "__path__", None)
    else:
        above = _spec_of(package) if package else None
        folders = above.submodule_search_locations if above else None
    return PathFinder.find_spec(path, folders) if folders else None


class Moved(Loader):
    """An import hook that redirects a module's path in earlier releases to its current path."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        new = _new_path(name)
        return ModuleSpec(name, self, loader_state=new) if new and _spec_of(new) else None

    def get_code(self, name: str) -> CodeType:
        """Return code that runs a moved module, since older releases call `python -m OLD_PATH`."""
        run = f"import runpy; runpy.run_module({_new_path(name)!r}, run_name='__main__')"
        return compile(run, name, "exec")

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """Import the moved module, and return a placeholder that forwards to it.

        Other threads can find the placeholder in sys.modules, until `exec_module` replaces it.
        """
        moved, placeholder = import_module(spec.loader_state), ModuleType(spec.name)
        vars(placeholder).update(__path__=[], __getattr__=partial(getattr, moved))
        return placeholder

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        _register(module.__name__, sys.modules[module.__spec__.loader_state])


def forward(path: str) -> Callable[[str], Any]:
    """Do the import hook's work for the forwarder at `path`, and return its `__getattr__`.

    Another thread may already hold the forwarder, and so needs that function.
    """
    moved = import_module(_new_path(path) or path)
    _register(path, moved)
    return partial(getattr, moved)


def _register(path: str, module: ModuleType) -> None:
    """Make `module` the one that its earlier `path` imports."""
    sys.modules[path] = module
    if any(one.startswith(f"{path}.") for one in MOVED):
        keep_submodules(path)
    for old, new in _RENAMED.items():
        if new in vars(module):
            vars(module).setdefault(old, vars(module)[new])


def keep_pickled_path(path: str) -> None:
    """Make pickles name the classes and functions of a moved module by its earlier `path`.

    During an upgrade, a program and its Ray workers may have different releases. A module whose
    objects pass between them calls this in its last line.
    """
    module = _register_with_packages(path)
    _rename(module, module.__name__, path)


def _rename(holder: ModuleType | type, new: str, old: str) -> None:
    for one in vars(holder).values():
        if isinstance(one, type | FunctionType) and one.__module__ == new:
            one.__module__ = old
            if isinstance(one, type):
                _rename(one, new, old)


def _register_with_packages(path: str) -> ModuleType:
    # cloudpickle names only a module that is imported. An import of the earlier path could deadlock
    # with another thread's, which waits for the module that is calling.
    module = sys.modules[_new_path(path) or path]
    _register(path, module)
    package, _, name = path.rpartition(".")
    if _new_path(package):
        _register_with_packages(package)
    if package in sys.modules:
        setattr(sys.modules[package], name, module)
    return module


def keep_submodules(package: str) -> None:
    """Keep the former submodules of `package` importable, even if it has become a plain module.

    `from package import old` looks for the submodule under the package's current path, which the
    table does not list. So the package gets a `__getattr__` that tries the old path.
    """
    names = vars(sys.modules[package])
    names.setdefault("__path__", [])
    earlier = names.get("__getattr__")

    def get(name: str) -> Any:
        old = f"{package}.{name}"
        # If the package has kept its path, a file of that name is only a forwarder.
        has_moved = names["__name__"] != package
        if old in MOVED and not (has_moved and PathFinder.find_spec(name, names["__path__"])):
            return import_module(old)
        if earlier is None:
            raise AttributeError(f"module {names['__name__']!r} has no attribute {name!r}")
        return earlier(name)

    names["__getattr__"] = get


def keep_names(package: str, *modules: str) -> None:
    """Keep old imports working: look up names missing from `package` in the given submodules."""

    def get(name: str) -> Any:
        # `from package import submodule` asks here first, and must not load the other modules.
        if not name.startswith("__") and find_spec(f"{package}.{name}") is None:
            for module in modules:
                names = vars(import_module(f"{package}.{module}"))
                for one in (name, _RENAMED.get(name, name)):
                    if one in names:
                        return names[one]
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    vars(sys.modules[package])["__getattr__"] = get


def remember() -> None:
    """Put the import hook for renamed modules first in sys.meta_path, so no module loads twice."""
    if not any(isinstance(one, Moved) for one in sys.meta_path):
        sys.meta_path.insert(0, Moved())
