"""Estimates how far a node's recoveries and transfers are, and how long they will take."""

from collections import deque
from collections.abc import Mapping
from typing import Any

SAMPLE_S = 0.5
SAMPLES = 40  # the pace is that of the last so many advances
MIN_STUCK_S, STUCK_STEPS = 10.0, 5  # work is stuck after so long, and so many of its usual steps
WAIT_TICKS, LIMITED_TICKS = 16, 5  # a limit is named if it was used up in so many of these ticks


class _Work:
    def __init__(self, now_s: float, left: int) -> None:
        self.total = self.left = left
        self._changed_s = now_s
        self._advances: deque[tuple[float, int]] = deque(maxlen=SAMPLES)

    def on_sample(self, now_s: float, left: int) -> None:
        if left == self.left:
            return
        # Neither added work nor a long wait, as for a node that is down, says much of the pace.
        if left > self.left or (len(self._advances) > 1 and self._is_stuck(now_s)):
            self._advances.clear()
        if left < self.left and (not self._advances or now_s - self._advances[-1][0] >= SAMPLE_S):
            self._advances.append((now_s, left))
        self.total, self.left, self._changed_s = max(self.total, left), left, now_s

    def status(self, now_s: float) -> dict[str, Any]:
        is_stuck, step_s = self._is_stuck(now_s), self._step_s()
        left_s = round(step_s * self.left, 1) if step_s and not is_stuck else None
        return {"left": self.left, "total": self.total, "left_s": left_s, "is_stuck": is_stuck}

    def _step_s(self) -> float:
        """Return the recent seconds per unit of work, or 0 if unknown."""
        if len(self._advances) < 2:
            return 0.0
        began_s, most = self._advances[0]
        return (self._changed_s - began_s) / (most - self.left)

    def _is_stuck(self, now_s: float) -> bool:
        return now_s - self._changed_s > max(MIN_STUCK_S, STUCK_STEPS * self._step_s())


class Progress:
    """The progress of each kind of work, and the rate limits that hold it up."""

    def __init__(self) -> None:
        self._work: dict[str, _Work] = {}
        self._waits: dict[str, int] = {}  # one bit per tick

    def on_sample(self, now_s: float, work_left: Mapping[str, int]) -> None:
        for kind, left in work_left.items():
            if not left:
                self._work.pop(kind, None)
            elif kind in self._work:
                self._work[kind].on_sample(now_s, left)
            else:
                self._work[kind] = _Work(now_s, left)

    def on_limit(self, setting: str, is_used_up: bool) -> None:
        """Record whether, at this tick, the rate limit `setting` allows no request."""
        self._waits[setting] = (self._waits.get(setting, 0) << 1 | is_used_up) % (1 << WAIT_TICKS)

    @property
    def limited_by(self) -> list[str]:
        waits = self._waits.items() if self._work else ()
        return [name for name, ticks in waits if ticks.bit_count() >= LIMITED_TICKS]

    def status(self, now_s: float) -> dict[str, dict[str, Any]]:
        return {kind: work.status(now_s) for kind, work in self._work.items()}
