"""Gives an install a small file at the old path of each module that has moved since release 0.10.

The import hook of moved.py exists only once `dynamo_ray` has been imported. Older Pythons do not
wait for a package that another thread is importing, so a thread can look for an earlier path before
that, as when two threads of a new process unpickle. That thread finds the forwarder.
A wheel has the forwarders in the package, and an editable install has them beside a finder.

The build runs this file by its path, so it imports nothing from dynamo_ray.
"""

from __future__ import annotations

from pathlib import Path

EDITABLE = "_dynamo_ray_forwarders"
FORWARDER = '''"""This module has moved. dynamo_ray/_compat/moved_modules.txt says where."""

import dynamo_ray  # waits for the thread that is importing it, and so for the import hook
from dynamo_ray._compat.moved import forward

__getattr__ = forward(__name__)
'''


def write_forwarders(folder: Path) -> list[str]:
    """Write the forwarders below `folder`, and return their paths as they are in a wheel."""
    lines = Path(__file__).with_name("forwarded_files.txt").read_text("utf-8").splitlines()
    paths = [f"dynamo_ray/{line}" for line in lines if not line.startswith("#")]
    for path in paths:
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(FORWARDER, "utf-8")
    return paths


def write_editable_forwarders(folder: Path) -> list[str]:
    """Write the forwarders, their finder and a .pth file that installs it, and return the paths."""
    paths = [f"{EDITABLE}/{path}" for path in write_forwarders(folder / EDITABLE)]
    finder, pth = f"{EDITABLE}/__init__.py", f"{EDITABLE}.pth"
    (folder / finder).write_bytes(Path(__file__).with_name("editable_finder.py").read_bytes())
    (folder / pth).write_text(f"import {EDITABLE}; {EDITABLE}.install()\n", "utf-8")
    return [*paths, finder, pth]
