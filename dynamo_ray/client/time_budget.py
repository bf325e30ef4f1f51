"""A time-out shared by all steps of a multi-step call, such as `update`."""

from collections.abc import Iterator
from contextlib import contextmanager

from dynamo_ray.errors import OperationTimeoutError
from dynamo_ray.process import runtime

MIN_STEP_S = 0.4  # minimum time-out of a step, so that it has a chance to succeed


class Stopwatch:
    """Measures time also while the machine is suspended and its monotonic clock stands still."""

    def __init__(self) -> None:
        self._began, self._began_wall_s = runtime.monotonic(), runtime.wall_s()

    @property
    def age_s(self) -> float:
        return max(runtime.monotonic() - self._began, runtime.wall_s() - self._began_wall_s)


class TimeBudget:
    """The remaining time of a multi-step call, such as `update`.

    Only the time inside `with budget.step()` blocks is counted, so the user's callback, which runs
    between the steps, does not use up the budget.

    `risked` runs from the sending of the first write that may have been applied, and that later
    steps repeat. Their writes then have only the rest of its time (rule joint-removal).
    """

    # A call without an explicit time-out has no overall limit. Each step gets the default time-out.

    def __init__(self, timeout_s: float | None) -> None:
        self.timeout_s = timeout_s
        self.risked: Stopwatch | None = None
        self._left_s: float | None = None

    @staticmethod
    def of(timeout_s: float | TimeBudget | None) -> TimeBudget:
        """Convert a time-out in seconds to a TimeBudget. A TimeBudget is returned unchanged."""
        if isinstance(timeout_s, TimeBudget):
            return timeout_s
        budget = TimeBudget(timeout_s)
        budget.begin(timeout_s)
        return budget

    def begin(self, timeout_s: float | None) -> None:
        self._left_s = timeout_s

    @property
    def is_exhausted(self) -> bool:
        return self._left_s is not None and self._left_s <= 0

    @contextmanager
    def step(self, usual_s: float | None = None) -> Iterator[float | None]:
        """Yield the time-out for one step of the call, and deduct the step's duration afterwards.

        The time-out is the time left in the budget, or `usual_s` if the call has no overall limit.
        """
        began = runtime.monotonic()
        try:
            yield self.step_s(usual_s)
        finally:
            self.spend(runtime.monotonic() - began)

    @contextmanager
    def risking(self) -> Iterator[None]:
        """Set `risked` if the write in this block has an unknown outcome."""
        sent = Stopwatch()
        try:
            yield
        except OperationTimeoutError as error:
            if error.maybe_applied:
                self.risked = self.risked or sent
            raise

    def step_s(self, usual_s: float | None = None) -> float | None:
        """Return the next step's time-out: the seconds left, or `usual_s` if there is no limit."""
        return usual_s if self._left_s is None else max(MIN_STEP_S, self._left_s)

    def spend(self, seconds: float) -> None:
        if self._left_s is not None:
            self._left_s -= seconds
