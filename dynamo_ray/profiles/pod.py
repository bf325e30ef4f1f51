"""The files from which `dynamo-ray ready` answers, so that a probe needs neither Ray nor a token.

They belong to one run of Ray on one machine, and hold no secret:

    verdict    what the checking process (actors/pods/checking.py) has last found
    lock       locked while that process runs
    log        its errors
    parent     locked while the process that starts it (monitor/ready_parent.py) runs
    request    left by a probe that wants a check, with a checksum of the probe's variables
    node-PID   renewed by a node while it has its data and votes
"""

import json
import os
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from dynamo_ray.core.autoscaling.verdict import Readiness

PROCESSES = Path("/proc")
BEAT_S, STALE_S = 2.0, 10.0
OTHER_VARIABLES = 3  # the exit code of a check that gives way to a probe with other variables


class Pod(NamedTuple):
    raylet: str  # its process id
    ray_node: str
    ray_address: str
    folder: Path

    @property
    def is_probed(self) -> bool:
        return self.folder.is_dir()

    def beat(self, is_whole: bool) -> None:
        """Record whether the node in this process has its data and votes."""
        self._write(f"node-{os.getpid()}", time.monotonic() if is_whole else None)

    def ask(self, variables: str | None) -> None:
        """Request a check for a probe with this checksum, or withdraw the request with None."""
        self._write("request", variables)

    def request(self) -> str | None:
        with suppress(OSError, ValueError):
            variables: str | None = json.loads((self.folder / "request").read_text())
            return variables
        return None

    def forget_verdict(self) -> None:
        (self.folder / "verdict").unlink(missing_ok=True)

    def save(self, verdict: Readiness, nodes: Collection[int] = ()) -> None:
        """Record a verdict. `nodes` has the process ids of the nodes here that it covers."""
        names = sorted(f"node-{pid}" for pid in nodes)
        if not verdict.problem:
            for path in self.folder.glob("node-*"):
                if path.name not in names:
                    path.unlink(missing_ok=True)
            for name in names:
                self._write(name, time.monotonic())
        self._write("verdict", [*verdict, names, time.monotonic()])

    def verdict(self) -> Readiness | None:
        """Return the verdict, or None if there is none that still holds."""
        with suppress(OSError, ValueError):
            is_ready, problem, names, at_s = json.loads((self.folder / "verdict").read_text())
            # A healthy cluster is not asked again while the same nodes stay whole.
            beats = {one.name: json.loads(one.read_text()) for one in self.folder.glob("node-*")}
            are_whole = sorted(beats) == names and all(map(_is_fresh, beats.values()))
            if are_whole if names and not problem else _is_fresh(at_s):
                return Readiness(is_ready, problem)
        return None

    def _write(self, name: str, content: object) -> None:
        draft = self.folder / f".{os.getpid()}"
        draft.write_text(json.dumps(content))
        draft.replace(self.folder / name)


def _is_fresh(at_s: float | None) -> bool:
    return at_s is not None and time.monotonic() - at_s < STALE_S


def pod_of(pid: str) -> Pod | None:
    """Return the pod of the raylet with this process id, or None if there is no such raylet."""
    with suppress(OSError, KeyError):
        with open(f"{PROCESSES}/{pid}/cmdline", "rb") as file:
            program, *words = os.fsdecode(file.read()).split("\0")
        if os.path.basename(program) == "raylet":
            flags = dict(word.split("=", 1) for word in words if "=" in word)
            folder = Path(flags["--session_dir"], "dynamo_ray", flags["--node_id"])
            return Pod(pid, flags["--node_id"], flags["--gcs-address"], folder)
    return None


def pods_here() -> list[Pod]:
    """Return a pod for each raylet that this process can see. A container has one."""
    return list(filter(None, (pod_of(path.name) for path in PROCESSES.glob("[0-9]*"))))
