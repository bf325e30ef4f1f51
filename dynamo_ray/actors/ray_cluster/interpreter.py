"""Finds a Python for a launched Ray that outlives the command, and tells when a member's is gone.

Ray starts every worker with the Python of `ray start`. `uv run --with` deletes its environment when
the command ends, but that environment holds little more than references to lasting packages.
"""

import logging
import os
import shutil
import sys
from importlib.util import find_spec
from pathlib import Path

from dynamo_ray.actors.ray_cluster.ray_processes import command_of
from dynamo_ray.errors import BadRequestError

COPY = "environment"  # the folder of the copy, among Ray's temporary files
PACKAGES = "ray", "dynamo_ray"
_log = logging.getLogger("dynamo_ray.start")


def check_packages_last() -> None:
    """Raise BadRequestError if uv deletes Ray or this package at the end of this command.

    If uv has started another program, which runs this command, that is only worth a warning.
    """
    places = (spec.origin for name in PACKAGES if (spec := find_spec(name)) and spec.origin)
    if not (_is_temporary(Path(sys.prefix)) and any(map(_is_in_temporary, map(Path, places)))):
        return
    problem = (
        "uv deletes this environment when it exits, and no member could restart afterwards; run"
        " uv without --isolated and --no-cache, or install dynamo-ray with `uv add`"
    )
    parent = command_of(os.getppid()).replace(b"\0", b" ").partition(b" ")[0]
    if os.path.basename(parent) in (b"uv", b"uvx"):
        raise BadRequestError(problem)
    _log.warning("%s", problem)


def lasting_copy(temp_dir: Path) -> str:
    """Copy a temporary environment into `temp_dir` and return its Python; otherwise return ""."""
    if not _is_temporary(prefix := Path(sys.prefix)):
        return ""
    copy = shutil.copytree(prefix, temp_dir / COPY, symlinks=True)
    return str(copy / "bin" / Path(sys.executable).name)


def advice() -> list[str]:
    """Return a warning if the Python with which Ray has started this process no longer exists."""
    if os.path.exists(sys.executable):
        return []
    return [
        f"Ray's Python, {sys.executable}, no longer exists, so no member can restart on this"
        " machine; put it back, or start Ray again from an environment that lasts"
    ]


def _is_temporary(prefix: Path) -> bool:
    return _is_in_temporary(prefix) and prefix.parent.name.startswith("builds-v")


def _is_in_temporary(path: Path) -> bool:
    return any(part.startswith(".tmp") for part in path.parts)  # uv's name for such folders
