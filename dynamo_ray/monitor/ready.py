"""The readiness check of a pod, which reads a few files unless something has changed."""

from __future__ import annotations

import fcntl
import subprocess
import time

from dynamo_ray.core.following.readiness import Readiness
from dynamo_ray.process.subprocesses import command_for
from dynamo_ray.profiles.pod import Pod, pods_here

WAIT_S, POLL_S = 7.0, 0.1


def check() -> Readiness:
    """Return whether this pod is ready. Waits up to `WAIT_S` if it must ask the clusters."""
    return min(map(_check, pods_here()), default=Readiness(False, "Ray does not run here"))


def _check(pod: Pod) -> Readiness:
    deadline = time.monotonic() + WAIT_S
    if pod.verdict() is None:
        _start_checking(pod)
    while (verdict := pod.verdict()) is None:
        if time.monotonic() > deadline:
            why = (
                f"Ray has not answered yet; if that lasts, check its head, and {pod.folder / 'log'}"
            )
            return Readiness(False, why)
        time.sleep(POLL_S)
    return verdict


def _start_checking(pod: Pod) -> None:
    pod.folder.mkdir(parents=True, exist_ok=True)
    with open(pod.folder / "lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        # Otherwise the old verdict would hold again as soon as the pod's own nodes are whole.
        (pod.folder / "verdict").unlink(missing_ok=True)
        command = command_for("dynamo_ray.actors.pods.checking", "main", [pod.raylet])
        with open(pod.folder / "log", "w") as log:
            subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=[lock.fileno()],
                start_new_session=True,
            )
