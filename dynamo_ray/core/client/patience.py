"""Decides how long a client tries to connect: briefly if nothing is there, and long in a crowd."""

from enum import Enum, auto

FACTOR = 12  # a member that has answered earns this many times `absent_s`, if that is more
MAX_LAG_S = 0.25  # of a look that comes later still, the client itself has lacked a processor
FIRST_PAUSE_S, MAX_PAUSE_S = 0.05, 1.0
PAUSE_SHARE = 0.1  # looks get rarer, or a crowd would do nothing else
CROWDED_S = 1.0


class Sign(Enum):
    """The sign of life that a client's attempts to connect have found."""

    NONE = auto()
    QUEUED = auto()  # nothing yet, because they wait behind other clients' that get answers
    SILENT = auto()  # an address accepts connections
    BUSY = auto()  # a member has answered, but has not let the client in yet


class Patience:
    """`absent_s` is the limit without any sign, and `least_s` the limit with one.

    If `least_s` is None, signs earn no more time.
    """

    def __init__(self, absent_s: float, least_s: float | None, now: float) -> None:
        self.sign = Sign.NONE
        self._absent_s, self._least_s = absent_s, least_s
        self._began = self._looked_at = now
        self._watched_s = self._signless_s = self._silent_s = 0.0  # the last is unbroken

    @property
    def is_crowded(self) -> bool:
        return self._least_s is not None and self._looked_at - self._began > CROWDED_S

    @property
    def pause_s(self) -> float:
        """The time until the next look, unless a connection is made before."""
        if self.sign is Sign.NONE or self._least_s is None:
            return FIRST_PAUSE_S
        return max(FIRST_PAUSE_S, min(MAX_PAUSE_S, PAUSE_SHARE * (self._looked_at - self._began)))

    def on_answered(self) -> None:
        """Begin anew for the coordinators, once some member has told their addresses."""
        self.sign, self._watched_s, self._signless_s = Sign.NONE, 0.0, 0.0

    def is_over(self, sign: Sign, now: float) -> bool:
        """Take the present sign. Silence counts only while it lasts, as a proxy soon hangs up."""
        step_s, self._looked_at = min(now - self._looked_at, self.pause_s + MAX_LAG_S), now
        self.sign = self.sign if self.sign is Sign.BUSY else sign
        self._watched_s += 0.0 if sign is Sign.QUEUED else step_s
        self._silent_s = self._silent_s + step_s if sign is Sign.SILENT else 0.0
        if self._silent_s > CROWDED_S:  # a busy member ends slow handshakes too, but not so soon
            self._signless_s = 0.0
        elif self.sign is Sign.NONE:
            self._signless_s += step_s
        if self._least_s is None:
            return now - self._began > self._absent_s
        if self.sign is Sign.NONE:
            return self._signless_s > self._absent_s
        earned_s = FACTOR * self._absent_s if self.sign is Sign.BUSY else 0.0
        return self._watched_s > max(self._least_s, earned_s)
