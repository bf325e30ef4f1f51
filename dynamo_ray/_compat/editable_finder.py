"""Finds the forwarders of an editable install, which cannot be files in the package's own folder.

The build copies this file beside the forwarders, as a package that Python imports at every start.
So it imports nothing from dynamo_ray, and little else. See forwarders.py.

pytest would warn that this part of a plugin is already imported, but for: PYTEST_DONT_REWRITE
"""

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder


class ForwarderFinder:
    """An import hook that returns the forwarder at an old path."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if not name.startswith("dynamo_ray.") or not _has_moved_modules():
            return None
        folder = os.path.join(os.path.dirname(__file__), *name.split(".")[:-1])
        spec = PathFinder.find_spec(name, [folder])
        return spec if spec and spec.origin else None  # a bare folder only holds forwarders


def _has_moved_modules() -> bool:
    """Return whether the imported dynamo_ray can use forwarders. An earlier release cannot."""
    folders = getattr(sys.modules.get("dynamo_ray"), "__path__", ())
    return any(os.path.exists(os.path.join(one, "_compat", "forwarders.py")) for one in folders)


def install() -> None:
    """Put the finder before Python's own, which would import a moved package's leftover folder."""
    if not any(isinstance(one, ForwarderFinder) for one in sys.meta_path):
        sys.meta_path.insert(0, ForwarderFinder())
