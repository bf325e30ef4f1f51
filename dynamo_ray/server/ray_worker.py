"""Protects a member from the kernel's OOM killer, and reports risky Ray settings.

Outside a Ray worker, `lower_oom_score` and `advice` do nothing.
"""

import os
import re
from contextlib import suppress
from pathlib import Path

from dynamo_ray.core.membership.sites import disk_warnings
from dynamo_ray.process.mounts import device_of, mount_of
from dynamo_ray.ray_adapter.ray_internals import session_dir, uses_token
from dynamo_ray.server.ray_settings import missing

RAYLET = "RAY_RAYLET_PID"
PROCESSES = Path("/proc")
OWN_SESSION = re.compile(r".*/dr\w{8}/session_[^/]+/?")  # see actors/ray_cluster/local_ray.py


def lower_oom_score() -> None:
    """Lower this process's OOM score to the raylet's, so that the kernel does not kill it first.

    Ray gives its workers a high score, because it assumes that their tasks can be rerun. Does
    nothing outside a Ray worker, or without permission to change the score.
    """
    raylet = os.environ.get(RAYLET)
    if raylet is None:
        return
    with suppress(OSError):
        wanted = _score_of(raylet)
        if _score_of("self") > wanted:
            _score_path("self").write_text(str(wanted))


def advice() -> list[str]:
    raylet = os.environ.get(RAYLET)
    if raylet is None:
        return []
    try:
        scores = _score_of("self"), _score_of(raylet)
    except OSError:  # not Linux, or the raylet has just exited
        scores = 0, 0
    return [*missing(os.environ, *scores, is_open=uses_token() is False), *_deleted_files()]


def warnings_for_disk(folder: Path, raylet: str) -> list[str]:
    """Return the warnings for data in `folder`, beside the raylet with this process id, if any."""
    return disk_warnings(mount_of(folder).kind, takes_spills(folder, raylet))


def takes_spills(folder: Path, raylet: str) -> bool:
    """Return whether the raylet with this process id spills objects to the disk of `folder`.

    The default of a Ray that was launched for the cluster does not count, as it is not shared.
    """
    with suppress(OSError):
        words = os.fsdecode((PROCESSES / raylet / "cmdline").read_bytes()) if raylet else ""
        for word in words.split("\0"):
            # Ray sets this to its spilling directory, in whichever way that was chosen.
            flag, _, place = word.partition("=")
            if flag == "--fallback_directory" and not OWN_SESSION.fullmatch(place):
                return device_of(Path(place)) == device_of(folder)
    return False


def _deleted_files() -> list[str]:
    """Return a warning if a file is gone without which Ray cannot start a member."""
    needed = [os.path.join(session, "sockets")] if (session := session_dir()) else []
    if uses_token() and not os.environ.get("RAY_AUTH_TOKEN"):
        needed.append(os.environ.get("RAY_AUTH_TOKEN_PATH", ""))
    return [
        f"Ray cannot restart members, because {path} was deleted; stop the cluster and its Ray, and"
        " start them again"
        for path in needed
        if path and not os.path.exists(path)
    ][:1]


def _score_of(process: str) -> int:
    return int(_score_path(process).read_text())


def _score_path(process: str) -> Path:
    return Path("/proc", process, "oom_score_adj")
