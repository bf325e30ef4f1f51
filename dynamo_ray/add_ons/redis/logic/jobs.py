"""Runs Redis commands on one key. A Step is one command, and a Job an atomic group of them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from dynamo_ray.add_ons.redis.logic.budget import QUICK_BYTES, QUICK_WORDS, Budget, Cost, OverBudget
from dynamo_ray.add_ons.redis.logic.cell import Cell, CommandError, NeedsRead

Words = Sequence[bytes]
"""A command's name and arguments."""
StepFunction = Callable[[Cell, Words], Any]


class ClusterError(CommandError):
    """The error reply to commands that the key's replicas refused or did not answer."""


class InternalError(CommandError):
    """The error reply to commands whose execution raised the unexpected exception `bug`."""

    def __init__(self, bug: Exception) -> None:
        super().__init__("ERR internal error, without effect; report it with the coordinator's log")
        self.bug = bug


class Step(NamedTuple):
    """A Redis command's work on a single key. `function` does that work and returns the reply."""

    key: bytes
    function: StepFunction
    words: Words
    writes: bool


def run_steps(cell: Cell, steps: Sequence[Step], budget: Budget) -> list[Any]:
    """Run Redis commands in order on one key's state; return their replies, which may be errors.

    Raises NeedsRead if the key must be fetched first, and OverBudget at a CPU or memory limit.
    """
    replies: list[Any] = []
    for _, function, words, _ in steps:
        budget.check()
        if cell.size > QUICK_BYTES or len(words) > QUICK_WORDS:
            budget.check_slow()
        try:
            reply = function(cell, words)
        except OverBudget:
            raise
        except CommandError as error:
            reply = error.with_traceback(None)
        budget.hold(reply)
        replies.append(reply)
    return replies


def run_nested(cell: Cell, steps: Sequence[Step], budget: Budget) -> list[Any]:
    """Run steps inside another step, whose reply includes theirs and is charged for them."""
    held_bytes = budget.held_bytes
    replies = run_steps(cell, steps, budget)
    budget.add_bytes(held_bytes - budget.held_bytes)
    return replies


@dataclass(slots=True, eq=False, repr=False)
class Job:
    """One connection's commands on one key, which take effect atomically."""

    steps: Sequence[Step]
    _budget: Budget
    to: Any
    deadline: float
    """The monotonic time after which no further attempt begins."""
    replies: Sequence[Any] = ()
    must_read: bool = False
    """True if the replicas refused the single-operation form, so the key must be read."""
    needs_cluster_time: bool = False
    """True if the replicas refused a write of this job for the timestamp in its id."""
    tries: int = 0
    _cost: Cost | None = None  # of the last run
    _value_bytes: int = 0  # of a large value that the last run has made

    def run(self, cell: Cell) -> None:
        """Run the commands and set `self.replies`. Raises NeedsRead if the key must be fetched.

        A repeated call first refunds the CPU time and memory that the previous call was charged.
        """
        budget, saved, self.replies = self._budget, cell.save(), []
        if self._cost is not None:
            budget.refund(self._cost)
        before, self._value_bytes = budget.cost, 0
        try:
            with budget:
                self.replies = run_steps(cell, self.steps, budget)
                if cell.size > QUICK_BYTES and cell.save()[0] is not saved[0]:
                    # A few bytes, as of SETRANGE, can make a value that waits here to be written.
                    budget.add_bytes(cell.size)
                    budget.check_crowding()
                    self._value_bytes = cell.size
        except NeedsRead:
            raise
        except Exception as error:  # even a bug must not keep the key's other jobs waiting for ever
            cell.restore(saved)
            reply = budget.excess if isinstance(error, OverBudget) else InternalError(error)
            self.replies = [reply] * len(self.steps)
            budget.add_bytes(before[0] - budget.held_bytes)
        finally:
            after = budget.cost
            self._cost = after[0] - before[0], after[1] - before[1], after[2] - before[2]

    def end(self) -> None:
        """Release the memory budget, if any, that this job reserved for a large value to write."""
        if self._value_bytes:
            self._budget.add_bytes(-self._value_bytes)

    def fail(self, text: str) -> None:
        self.replies = [ClusterError(text)] * len(self.steps)


class QuickJob(Job):
    """A single Redis command that is fast and has a short reply, whatever the key's value.

    Its CPU time and memory are not counted, because measuring would cost more than running it.
    """

    __slots__ = ()

    def run(self, cell: Cell) -> None:
        ((_, function, words, _),) = self.steps
        saved = cell.save()
        try:
            self.replies = [function(cell, words)]
        except NeedsRead:
            raise
        except CommandError as error:
            self.replies = [error.with_traceback(None)]
        except Exception as error:
            cell.restore(saved)
            self.replies = [InternalError(error)]
