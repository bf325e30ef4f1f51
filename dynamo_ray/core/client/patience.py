"""Decides how long a client tries to connect: briefly if nothing is there, and long in a crowd."""

from __future__ import annotations

from enum import IntEnum

MAX_STEP_S = 0.25  # of a longer time between two looks, the client itself has lacked a processor


class Sign(IntEnum):
    """What a client has seen of its cluster. Each value is a factor for the time limit."""

    NONE = 1
    SILENT = 4  # an address accepts connections
    BUSY = 12  # a member has answered, but has not let the client in yet


class Patience:
    """`absent_s` is the limit without any sign. With one, it is at least `least_s`.

    If `least_s` is None, signs earn no more time.
    """

    def __init__(self, absent_s: float, least_s: float | None, now: float) -> None:
        self.sign = Sign.NONE
        self._absent_s, self._least_s = absent_s, least_s
        self._began = self._looked_at = now
        self._watched_s = self._signless_s = 0.0

    def on_answered(self) -> None:
        """Begin anew for the coordinators, once some member has told their addresses."""
        self.sign, self._watched_s, self._signless_s = Sign.NONE, 0.0, 0.0

    def is_over(self, sign: Sign, now: float) -> bool:
        """Take the present sign. Silence counts only while it lasts, as a proxy soon hangs up."""
        self.sign = self.sign if self.sign is Sign.BUSY else sign
        step_s, self._looked_at = min(now - self._looked_at, MAX_STEP_S), now
        self._watched_s += step_s
        self._signless_s += step_s if self.sign is Sign.NONE else 0.0
        if self._least_s is None:
            return now - self._began > self._absent_s
        if now - self._began > max(self._least_s, Sign.BUSY * self._absent_s):
            return True
        if self.sign is Sign.NONE:
            return self._signless_s > self._absent_s
        return self._watched_s > max(self._least_s, self.sign * self._absent_s)
