"""The readiness check of a pod, which reads a few files unless something has changed."""

import fcntl
import os
import time
import zlib
from contextlib import suppress
from typing import IO

from dynamo_ray.core.autoscaling.verdict import Readiness
from dynamo_ray.process.service_port import is_served, service_port
from dynamo_ray.profiles.pod import Pod, pods_here

WAIT_S, POLL_S = 7.0, 0.1


def check() -> Readiness:
    """Return whether this pod is ready. Waits up to `WAIT_S` if it must ask the clusters."""
    verdict = min(map(_check, pods_here()), default=Readiness(False, "Ray does not run here"))
    # Kubernetes sends a Service's clients only to the pods that are ready.
    if verdict.is_ready and (port := service_port()) and not is_served(port):
        return Readiness(False, f"no coordinator listens on port {port} here yet")
    return verdict


def _check(pod: Pod) -> Readiness:
    deadline = time.monotonic() + WAIT_S
    while (verdict := pod.verdict()) is None:
        _start_checking(pod)
        if time.monotonic() > deadline:
            why = (
                f"Ray has not answered yet; if that lasts, check its head, and {pod.folder / 'log'}"
            )
            return Readiness(False, why)
        time.sleep(POLL_S)
    if not verdict.is_ready:
        with suppress(OSError):
            pod.ask(_variables())  # they may have been corrected since the check began
    return verdict


def _variables() -> str:
    """Return a checksum of the variables for joining Ray, which is too short to reveal a token."""
    names = sorted(one for one in os.environ if one.startswith(("RAY_", "DYNAMO_RAY_", "HOME")))
    return str(zlib.crc32(ascii([(one, os.environ[one]) for one in names]).encode()) % 2**16)


def _start_checking(pod: Pod) -> None:
    pod.folder.mkdir(parents=True, exist_ok=True)
    with open(pod.folder / "lock", "w") as lock:
        # Otherwise the old verdict would hold again as soon as the pod's own nodes are whole.
        if _take(lock) and pod.verdict() is None:
            pod.forget_verdict()
    pod.ask(_variables())
    with open(pod.folder / "parent", "w") as lock:
        if _take(lock):
            from dynamo_ray.monitor import ready_parent

            ready_parent.start(pod, _variables(), lock.fileno())


def _take(lock: IO[str]) -> bool:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
