"""The verdict on a pod. It is apart from readiness.py, so that a probe has little to import."""

from typing import NamedTuple


class Readiness(NamedTuple):
    is_ready: bool
    problem: str = ""  # empty once the cluster is healthy

    def __str__(self) -> str:
        if not self.is_ready:
            return f"not ready: {self.problem}"
        return f"ready, but other machines are not: {self.problem}" if self.problem else "ready"
