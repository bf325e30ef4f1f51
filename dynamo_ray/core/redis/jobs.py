"""Steps and jobs: the units in which Redis commands run on a key."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from dynamo_ray.core.redis.cell import Cell, CommandError, NeedsRead

Words = Sequence[bytes]
"""A command's name and arguments."""
StepFunction = Callable[[Cell, Words], Any]
# Each step may copy the value, so this bounds the time and the memory that one job takes.
MAX_WORK_BYTES = 256 * 1024 * 1024
TOO_MUCH_WORK = "ERR too many commands on one large value at once; send fewer of them together"


class ClusterError(CommandError):
    """The reply to a job that the key's owners have refused, or have not answered."""


class InternalError(CommandError):
    """The reply to a job in which a step raised the unexpected exception `bug`."""

    def __init__(self, bug: Exception) -> None:
        super().__init__("ERR internal error, without effect; report it with the coordinator's log")
        self.bug = bug


class Step(NamedTuple):
    """The part of a command that concerns one key. `function(cell, words)` returns its reply."""

    key: bytes
    function: StepFunction
    words: Words
    writes: bool


def run_steps(cell: Cell, steps: Sequence[Step]) -> list[Any]:
    """Run steps on a cell in order, and return their replies, which may be errors."""
    replies: list[Any] = []
    saved, work = cell.save(), 0
    for _, function, words, _ in steps:
        try:
            replies.append(function(cell, words))
        except CommandError as error:
            replies.append(error.with_traceback(None))
        except NeedsRead:
            raise
        except Exception as bug:  # it must not keep the key's other jobs waiting for ever
            cell.restore(saved)
            return [InternalError(bug)] * len(steps)
        if len(replies) < len(steps) and (work := work + cell.size) > MAX_WORK_BYTES:
            cell.restore(saved)
            return [CommandError(TOO_MUCH_WORK)] * len(steps)
    return replies


class Job:
    """The steps of one connection on one key, which take effect atomically."""

    __slots__ = ("deadline", "must_read", "needs_cluster_time", "replies", "steps", "to", "tries")

    def __init__(self, steps: Sequence[Step], to: Any, deadline: float) -> None:
        self.steps = steps
        self.to = to
        self.deadline = deadline
        """The monotonic time after which no further attempt begins."""
        self.replies: list[Any] = []
        self.must_read = False
        """True if the owners could not run the job's shortcut."""
        self.needs_cluster_time = False
        """True if the owners have refused an operation id of the job for its timestamp."""
        self.tries = 0

    def fail(self, text: str) -> None:
        self.replies = [ClusterError(text)] * len(self.steps)
