"""A small process that runs the checks that `dynamo-ray ready` requests, for as long as Ray runs.

A check outlasts its probe. Without this parent, it would become a child of the container's first
process, `ray start`, which would leave it as a zombie.
"""

import fcntl
import os
import subprocess
import time
from contextlib import suppress

from dynamo_ray.process.subprocesses import command_for
from dynamo_ray.profiles.pod import OTHER_VARIABLES, Pod, pod_of

POLL_S = 0.5


def start(pod: Pod, variables: str, lock: int) -> None:
    """Start the process, which inherits the locked descriptor `lock`."""
    with open(pod.folder / "log", "a") as log:
        subprocess.Popen(
            command_for(__name__, "main", [pod.raylet, variables, str(lock)]),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[lock],
            start_new_session=True,
        )


def main(raylet: str, variables: str, lock: str) -> None:
    pod = pod_of(raylet)
    # If the lock's file is deleted, the next probe starts another parent.
    while pod and pod_of(raylet) == pod and os.fstat(int(lock)).st_nlink:
        with suppress(OSError):  # such as a full disk, which the probe reports
            if pod.request() and pod.verdict() is None:
                if _run_check(pod, variables) == OTHER_VARIABLES:
                    pod.forget_verdict()
                    return
                pod.ask(None)
        time.sleep(POLL_S)


def _run_check(pod: Pod, variables: str) -> int:
    command = command_for("dynamo_ray.actors.pods.checking", "main", [pod.raylet, variables])
    with open(pod.folder / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        pod.forget_verdict()
        with open(pod.folder / "log", "w") as log:
            return subprocess.call(command, stdout=log, stderr=log, pass_fds=[lock.fileno()])
