"""The pauses between the attempts of an operation: exponential back-off with optional jitter."""

from math import inf
from typing import Protocol

MAX_EXPONENT = 64  # far beyond every maximum; 2**1024 would overflow a float


class RandomSource(Protocol):
    def uniform(self, low: float, high: float, /) -> float: ...


class Backoff:
    """Generates pauses that grow by `factor`, from `first_s` up to `max_s`.

    Without `max_s`, the pauses do not grow.
    With `rng`, each pause is multiplied by a random number in the range `jitter`.
    """

    __slots__ = ("_ends_at", "_factor", "_first_s", "_jitter", "_max_s", "_next_s", "_rng")

    def __init__(
        self,
        first_s: float,
        max_s: float | None = None,
        rng: RandomSource | None = None,
        jitter: tuple[float, float] = (0.0, 1.0),
        factor: float = 2.0,
    ) -> None:
        self._first_s, self._max_s = first_s, first_s if max_s is None else max_s
        self._rng, self._jitter, self._factor = rng, jitter, factor
        self.reset()

    def reset(self) -> None:
        self._next_s, self._ends_at = self._first_s, inf

    def next_s(self) -> float:
        """Return the next pause in seconds, and lengthen the one after it."""
        pause_s, self._next_s = self._next_s, min(self._max_s, self._factor * self._next_s)
        return self._with_jitter(pause_s)

    def nth_s(self, number: int) -> float:
        """Return the pause in seconds before retry `number` (from 0), without advancing."""
        growth = self._factor ** min(number, MAX_EXPONENT)
        return self._with_jitter(min(self._max_s, self._first_s * growth))

    def has_lasted(self, limit_s: float, now: float) -> bool:
        """Return whether `limit_s` seconds have passed since the first call of this method."""
        self._ends_at = min(self._ends_at, now + limit_s)
        return now >= self._ends_at

    def _with_jitter(self, pause_s: float) -> float:
        return pause_s if self._rng is None else pause_s * self._rng.uniform(*self._jitter)
