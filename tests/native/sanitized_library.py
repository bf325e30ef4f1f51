"""Makes a process load the C library of .ci/sanitize, which installs this file as sitecustomize."""

import sys
from importlib.machinery import PathFinder
from pathlib import Path


class Finder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name != "dynamo_ray.native._compiled":
            return None
        return PathFinder.find_spec(
            name, [str(Path(__file__).parent / "installed/dynamo_ray/native")]
        )


sys.meta_path.insert(0, Finder)
