"""Finds a member's output among the log files of Ray's workers on one machine.

Ray names log files by worker id, and forgets which workers ran an actor before its last restart. So
each process of a member records its worker id in SESSION/logs/dynamo_ray/CLUSTER/MEMBER/.
"""

import logging
import os
import re
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from dynamo_ray.errors import BadRequestError
from dynamo_ray.ray_adapter import ray_internals

MAX_PROCESSES = 20
MAX_BYTES = 256 * 1024  # of each file
MAX_FILE_BYTES = 16 * 1024 * 1024  # by default, Ray does not rotate the output of workers
_RAY_MARKERS = re.compile(r"^:(job_id|actor_name|task_name|task_attempt_\w+):.*\n", re.MULTILINE)


class ProcessLog(NamedTuple):
    """The output of one of a member's processes."""

    started_ms: int
    host: str
    pid: int
    path: str
    text: str
    omitted_bytes: int


class MachineLogs(NamedTuple):
    """The logs of one member on a machine, and the names of all members that have logs there."""

    processes: list[ProcessLog]
    members: list[str]


def register(cluster: str, member: str) -> None:
    """Record which member this Ray worker runs, and add time and severity to its log lines."""
    import ray

    if logging.lastResort:
        logging.lastResort.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    with suppress(OSError, BadRequestError):  # a full disk or a changed Ray must not stop a member
        worker = ray.get_runtime_context().get_worker_id()
        log = record(ray_internals.temp_dir(), cluster, member, worker)
        if log is not None and logging.lastResort:
            logging.lastResort.addFilter(SizeLimit(log, sys.stderr.fileno()))


class SizeLimit(logging.Filter):
    """Before a line is logged, cuts a long log file down to the end that `read` would return."""

    def __init__(self, path: Path, descriptor: int) -> None:
        super().__init__()
        self._path, self._descriptor = path, descriptor

    def filter(self, record: logging.LogRecord) -> bool:
        with suppress(OSError):
            found = os.fstat(self._descriptor)
            if found.st_size >= MAX_FILE_BYTES and os.path.samestat(found, self._path.stat()):
                with self._path.open("rb") as file:
                    file.seek(-MAX_BYTES, os.SEEK_END)
                    lines = file.read().partition(b"\n")[2]
                os.ftruncate(self._descriptor, 0)
                os.lseek(self._descriptor, 0, os.SEEK_SET)
                os.write(self._descriptor, b"(earlier lines were deleted)\n" + lines)
        return True


def record(temp_dir: str, cluster: str, member: str, worker: str) -> Path | None:
    """Record that a Ray worker's log belongs to `member`, and return it. Delete its oldest logs."""
    for log in Path(temp_dir).glob(f"session_[0-9]*/logs/worker-{worker}-*.err"):
        folder = log.parent / "dynamo_ray" / cluster / member
        folder.mkdir(parents=True, exist_ok=True)
        (folder / log.stem).touch()
        for old in sorted(folder.glob("worker-*"), key=os.path.getmtime)[:-MAX_PROCESSES]:
            _, its_worker, *_ = old.name.split("-")
            for pattern in (f"{old.name}.*", f"python-core-worker-{its_worker}_*"):
                for path in log.parent.glob(pattern):
                    path.unlink(missing_ok=True)
            old.unlink()
        return log
    return None


def read(cluster: str, member: str, temp_dir: str = "") -> MachineLogs:
    """Return a member's logs on this machine. `temp_dir` overrides Ray's temporary directory."""
    found = MachineLogs([], [])
    for logs in Path(temp_dir or ray_internals.temp_dir()).glob("session_[0-9]*/logs"):
        for entry in (logs / "dynamo_ray" / cluster).glob("*/worker-*"):
            with suppress(FileNotFoundError):  # old logs may be cleaned up at any time
                if entry.parent.name == member:
                    found.processes.append(_tail(logs / f"{entry.name}.err", entry.stat().st_mtime))
                found.members.append(entry.parent.name)
    return found


def _tail(path: Path, started_s: float) -> ProcessLog:
    with path.open("rb") as file:
        omitted = file.seek(max(0, path.stat().st_size - MAX_BYTES))
        text = _RAY_MARKERS.sub("", file.read(MAX_BYTES).decode(errors="backslashreplace"))
    pid = int(path.stem.rpartition("-")[2])
    return ProcessLog(int(started_s * 1000), socket.gethostname(), pid, str(path), text, omitted)
