"""Shows a message at the Ray driver for a process that a task has started.

Such a process has no connection to Ray that it may use, and the driver may not see its output. So
it runs `main` in a subprocess (client/ray_task.py).
"""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import ray
from ray._private import services

LIMIT_S = 20
JOB = re.compile(rb"^:job_id:([0-9a-f]+)$", re.MULTILINE)


def main(text: str) -> None:
    """Send `text` to the driver of the task from which this process descends, and exit."""
    signal.alarm(LIMIT_S)
    psutil, connect = vars(services)["psutil"], vars(services)["GcsClient"]  # Ray's own copies
    words = psutil.Process(int(os.environ["RAY_RAYLET_PID"])).cmdline()
    flags = dict(word.split("=", 1) for word in words if "=" in word)
    ancestors = [one.pid for one in psutil.Process().parents()]
    job = _job_of(ancestors, Path(flags["--log_dir"]))
    gcs = connect(address=flags["--gcs-address"], cluster_id=flags.get("--cluster-id"))
    gcs.publish_error(job.hex().encode(), "dynamo_ray", text, job, LIMIT_S)
    os._exit(0)  # disconnecting from Ray would take time


def _job_of(pids: list[int], logs: Path) -> ray.JobID:
    """Return the job of the first worker among `pids`, or else the id that means all jobs."""
    # RAY_JOB_ID is empty in a worker that Ray started in advance, but its log names the job.
    for pid in pids:
        for log in logs.glob(f"worker-*-{pid}.out"):
            with log.open("rb") as file:
                if found := JOB.search(file.read(2**16)):
                    return ray.JobID.from_hex(found[1].decode())
    return ray.JobID.nil()
