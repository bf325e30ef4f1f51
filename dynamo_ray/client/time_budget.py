"""A time-out shared by all steps of a multi-step call, such as `update`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from dynamo_ray import runtime

LEAST_S = 0.4  # minimum time-out of a step, so that it has a chance to succeed


class TimeBudget:
    """The remaining time of a multi-step call, such as `update`.

    Only time spent inside `step` counts, so the user's callback does not use up the budget. If the
    call has no explicit time-out, each step gets the default time-out instead.
    """

    def __init__(self, timeout_s: float | None) -> None:
        self.timeout_s = timeout_s
        self._left_s: float | None = None

    def begin(self, timeout_s: float | None) -> None:
        """Set the total time for all steps. With None, each step gets the default time-out."""
        self._left_s = timeout_s

    @property
    def is_over(self) -> bool:
        return self._left_s is not None and self._left_s <= 0

    @contextmanager
    def step(self, usual_s: float | None = None) -> Iterator[float | None]:
        """Charge the `with` block to the budget. Yield the time left, or `usual_s` if no limit."""
        began = runtime.monotonic()
        try:
            yield usual_s if self._left_s is None else max(LEAST_S, self._left_s)
        finally:
            if self._left_s is not None:
                self._left_s -= runtime.monotonic() - began
