"""Finds out whether a project's code uses the in-process cluster, without running that code."""

import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from fnmatch import fnmatch
from inspect import getattr_static

FIXTURE = "dynamo_ray_cluster"
# Not pytest's `norecursedirs`, because projects list the folders of their helpers there.
FOREIGN = frozenset(("__pycache__", "build", "dist", "node_modules", "site-packages"))
OWN_FILE = "dynamo_ray/testing/plugin.py"


def uses_cluster(file: str, test_files: Sequence[str]) -> bool:
    """Return whether `file` names the class or the fixture. `test_files` are patterns of names."""
    try:
        with open(file, "rb", buffering=0) as opened:
            text = opened.read()
    except OSError:
        return False
    if FIXTURE.encode() in text:  # which may also be an application's name for DYNAMO_RAY_CLUSTER
        is_test = any(fnmatch(os.path.basename(file), one) for one in test_files)
        if is_test or b"fixture" in text or b"def test" in text:
            return True
    return b"InProcessCluster" in text and b"dynamo_ray" in text


def files_under(tops: Iterable[str]) -> Iterator[str]:
    """Yield the Python files at or below `tops`, except those of environments and of this store."""
    seen: set[str] = set()
    for top in tops:
        if os.path.isfile(top) and top.endswith(".py"):
            yield top
        folders = [top]
        while folders:
            if (folder := folders.pop()) in seen:
                continue
            seen.add(folder)
            entries = {}
            with suppress(OSError), os.scandir(folder) as listing:
                entries = {one.name: one for one in listing}
            is_foreign = "pyvenv.cfg" in entries or "conda-meta" in entries
            if "dynamo_ray" in entries and os.path.exists(f"{folder}/{OWN_FILE}"):
                del entries["dynamo_ray"]
                is_foreign |= "pyproject.toml" in entries  # a checkout, with the store's own tests
            if is_foreign and folder != top:
                continue
            for name, entry in entries.items():
                if name.endswith(".py") and _is_file(entry):
                    yield entry.path
                elif entry.is_dir(follow_symlinks=False) and name[0] != "." and name not in FOREIGN:
                    folders.append(entry.path)


def _is_file(entry: os.DirEntry[str]) -> bool:
    return os.path.isfile(entry) if entry.is_symlink() else entry.is_file()  # a link may be a loop


def loaded_files() -> Iterator[str]:
    """Yield the Python files of all imported modules, except the standard library and the store."""
    for name, module in sys.modules.copy().items():
        package = name.partition(".")[0]
        if package not in sys.stdlib_module_names and package != "dynamo_ray":
            file = getattr_static(module, "__file__", None)  # `getattr` would load a lazy module
            if isinstance(file, str) and file.endswith(".py"):
                yield file
