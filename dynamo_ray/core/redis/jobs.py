"""Steps and jobs: the units in which Redis commands run on a key."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from dynamo_ray.core.redis.cell import Cell, CommandError

Words = Sequence[bytes]
"""A command's name and arguments."""
StepFunction = Callable[[Cell, Words], Any]
# Each step may copy the value, so this bounds the time and the memory that one job takes.
MAX_WORK_BYTES = 256 * 1024 * 1024
TOO_MUCH_WORK = "ERR too many commands on one large value at once; send fewer of them together"


class Step(NamedTuple):
    """The part of a command that concerns one key. `function(cell, words)` returns its reply."""

    key: bytes
    function: StepFunction
    words: Words
    writes: bool


def run_steps(cell: Cell, steps: Sequence[Step]) -> list[Any]:
    """Run steps on a cell in order, and return their replies, which may be errors."""
    replies: list[Any] = []
    saved, work = cell.save() if len(steps) > 1 else None, 0
    for _, function, words, _ in steps:
        if saved is not None:
            if work > MAX_WORK_BYTES:
                cell.restore(saved)
                return [CommandError(TOO_MUCH_WORK)] * len(steps)
            work += cell.size
        try:
            replies.append(function(cell, words))
        except CommandError as error:
            replies.append(error.with_traceback(None))
    return replies


class Job:
    """One connection's steps on one key. They take effect together, at a single point in time."""

    __slots__ = ("deadline", "must_read", "replies", "steps", "to", "tries")

    def __init__(self, steps: Sequence[Step], to: Any, deadline: float) -> None:
        self.steps = steps
        self.to = to
        self.deadline = deadline
        """The monotonic time after which no further attempt begins."""
        self.replies: list[Any] = []
        self.must_read = False
        """True if the owners could not run the job's shortcut."""
        self.tries = 0

    def fail(self, text: str) -> None:
        self.replies = [CommandError(text)] * len(self.steps)
