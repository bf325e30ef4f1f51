"""Restart back-off: tracks a member's recent crashes and delays its next start.

A member is restarted as soon as it exits. If the cause persists, for example too little memory,
the resulting crash loop would keep the machine busy. So after several early exits in a row, each
new process waits longer before it starts.

The crash count and the last known problem are stored in ~/.dynamo_ray/restarts/CLUSTER/MEMBER.json,
which `status` also reads. The file is written at startup, because a killed process cannot write.
"""

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.profiles.files import home

# A process that has served for this long is considered to have started successfully.
SETTLED_S = 10.0
# This many early exits in a row cause no delay, as they may be deliberate kills (drills, cleanups).
FREE_RESTARTS = 2
PAUSE_S, MAX_PAUSE_S = 5.0, 300.0
VMSTAT = Path("/proc/vmstat")
NO_MEMORY = "the machine ran out of memory, and the system killed processes"


class CrashHistory:
    """A member's record of recent crashes, which determines how long its next start is delayed."""

    def __init__(self, cluster: str, member: str, actor_id: str) -> None:
        self._path = _path(cluster, member)
        before = _read(self._path)
        # The id stays the same when the member is restarted.
        is_restart = bool(actor_id) and before.get("life") == actor_id
        self._oom_kills = oom_kill_count()
        ended = int(before.get("quick_ends", 0)) + bool(before.get("has_begun", True))
        self.early_exits = ended if is_restart else 0
        self.problem = str(before.get("problem", "")) if is_restart else ""
        if is_restart and self._oom_kills > before.get("killed", self._oom_kills):
            self.problem = NO_MEMORY
        self._actor_id = actor_id
        # Being killed during the startup delay does not count as a crash.
        self._has_begun = not self.pause_s
        self._write()

    @property
    def pause_s(self) -> float:
        times = self.early_exits - FREE_RESTARTS - 1
        return Backoff(PAUSE_S, MAX_PAUSE_S).nth_s(times) if times >= 0 else 0.0

    def begin(self) -> None:
        """Record that the member is starting after its back-off. An exit now counts as a crash."""
        if not self._has_begun:
            self._has_begun = True
            self._write()

    def describe(self) -> str:
        reason = self.problem or "it was killed or it crashed; see `dynamo-ray logs`"
        return (
            f"the process exited {self.early_exits} times in a row soon after its start ({reason});"
            f" the next start is delayed by {self.pause_s:.0f} s"
        )

    def note(self, problem: str) -> None:
        if problem != self.problem:
            self.problem = problem
            self._write()

    def forget(self) -> None:
        with suppress(OSError):
            self._path.unlink(missing_ok=True)

    def _write(self) -> None:
        if not self._actor_id:
            return
        record = {"life": self._actor_id, "quick_ends": self.early_exits, "killed": self._oom_kills}
        _save(self._path, record | {"has_begun": self._has_begun, "problem": self.problem})


def problem_of(cluster: str, member: str) -> str:
    """Return the recorded startup problem of a member on this machine, or "" if there is none."""
    return str(_read(_path(cluster, member)).get("problem", ""))


def save_size(cluster: str, member: str, life: str, size: int, oom_kills: int) -> None:
    """Record a member's memory in bytes, and how many processes the kernel has killed so far."""
    _save(_path(cluster, member).with_suffix(".size"), {life: [size, oom_kills]})


def last_size(cluster: str, member: str, life: str) -> tuple[int, int]:
    """Return the numbers that `save_size` was last given for `life`, or zeros."""
    size, oom_kills = _read(_path(cluster, member).with_suffix(".size")).get(life, (0, 0))
    return size, oom_kills


def _save(path: Path, record: dict[str, Any]) -> None:
    temporary = path.with_name(f"{path.name}.{os.getpid()}")
    with suppress(OSError):  # without a writable home directory, there is no back-off
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        temporary.write_text(json.dumps(record))
        temporary.replace(path)


def _path(cluster: str, member: str) -> Path:
    return home() / "restarts" / cluster / f"{member}.json"


def _read(path: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError):
        found = json.loads(path.read_text())
        if isinstance(found, dict):
            return found
    return {}


def oom_kill_count() -> int:
    with suppress(OSError, ValueError):
        for line in VMSTAT.read_text().splitlines():
            if line.startswith("oom_kill "):
                return int(line.split()[1])
    return 0
