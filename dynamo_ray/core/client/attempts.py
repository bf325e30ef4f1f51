"""An attempt of a client's call (call.py), and the pings that tell whether to wait for it.

    sent ──no reply yet──► ping ──after `_patience_s`──┬─ not heard ─► LATE or SILENT
                             ▲                         ├─ heard, but waited long ─► OVERDUE
                             └───after `_patience_s`───┴─ heard

A late answer may be the nodes' fault, so a call waits for a coordinator that answers pings. Any
attempt is SILENT if a ping has no answer within `max_patience_s`. A call's first attempt is also:

- LATE, if it is small (up to MAX_KEYS), and only other coordinators answer a ping in the usual
  time. Where answers take under 5 ms, the ping leaves after 7.5 ms, and the hedge after 15 ms.
- OVERDUE, if it has used much of its time-out: the coordinator's links to the nodes may be stalled.

If the nodes were the cause of an OVERDUE attempt after all, a resent put takes up to twice as long,
until the estimate of the usual time has followed. A coordinator answers pings in C, or the pings
after one short stall could keep a large cluster slow.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum
from math import inf
from typing import Any

from dynamo_ray.core.client.coordinators import C, Coordinator, Coordinators
from dynamo_ray.core.lateness import MAX_KEYS, MAX_LATE_S
from dynamo_ray.core.messages.exact import ClientExact, Kind
from dynamo_ray.core.messages.messages import ClientGet, ClientPut
from dynamo_ray.core.messages.sizes import adds_many_siblings, size_of

MIN_PATIENCE_S, MAX_PATIENCE_S = 0.05, 0.2
OVERDUE_SHARE = 1 / 3  # of the time-out; the rest is left for a second coordinator
OVERDUE_FACTOR = 4  # times a late answer; below that, overload may explain the wait


class Reason(Enum):
    """A reason to send keys again, the most urgent first. The table in call.py explains each."""

    FLAG = "flag"
    LATE = "late coordinator"
    OVERDUE = "overdue coordinator"
    SILENT = "silent coordinator"
    FAILOVER = "failover"
    TOO_FEW_OWNERS = "too few owners"
    OVERLOAD = "overload"
    UPDATE = "update"


def max_patience_s(timeout_s: float) -> float:
    """Return the longest wait for an answer before a ping, and for the answer to that ping."""
    return min(MAX_PATIENCE_S, max(MIN_PATIENCE_S, timeout_s / 4))


def small_size(request: Any) -> int:
    """Return the size of a request that may be hedged as soon as it is late, and otherwise 0."""
    if not isinstance(request, ClientGet | ClientPut | ClientExact) or len(request.keys) > MAX_KEYS:
        return 0
    if isinstance(request, ClientPut) and adds_many_siblings(request):
        return 0
    return size_of(request)


def has_conditions(request: Any) -> bool:
    """Return whether a request has a conditional write. A renewal needs its key to exist."""
    if not isinstance(request, ClientExact):
        return False
    return Kind.RENEW in request.kinds or any(one is not None for one in request.conditions)


@dataclass(slots=True, eq=False)
class Attempt[C: Coordinator]:
    """A request to one coordinator. As an effect, it means: send it now."""

    coordinators: Coordinators[C]
    coordinator: C
    message: Any
    sent_at: float
    timeout_s: float  # how long the coordinator has for it
    rows: Sequence[int] = ()  # the places of its keys in the call
    reason: Reason | None = None
    is_first: bool = False  # it is the only one since the call began anew, and was not given up
    is_traced: bool = False  # its reply waits for all nodes, so its duration means nothing
    life_s: float = inf  # it expires after this time, if that is shorter than `timeout_s`
    is_given_up: bool = False  # it was found LATE, OVERDUE or SILENT, but a reply still counts
    wake_at: float = 0.0
    pinged: Sequence[C] = ()  # those to ping after `on_wake`, and whose answers the next one needs
    _patience_s: float = 0.0  # doubles with each ping, up to `max_patience_s`; 0 before the first

    def __post_init__(self) -> None:
        # This is a lower bound, because most attempts end before their size matters.
        wait_s = 0.0 if self._pings_at_once else self.coordinators.ping_after_s(self.coordinator)
        self.wake_at = self.sent_at + min(wait_s, MIN_PATIENCE_S)

    @property
    def expires_in_s(self) -> float:
        return min(self.timeout_s, self.life_s)

    @property
    def _pings_at_once(self) -> bool:
        # After one silent coordinator, the next may hang too. A scan has no usual duration.
        return not self.rows or (self.reason is Reason.SILENT and small_size(self.message) > 0)

    def on_wake(self, heard: Collection[C], now: float) -> Reason | None:
        """Return a reason to ask another coordinator. `heard` have sent data since their ping."""
        if not self.pinged:
            self._ping(now)
            return None
        (late, *compared), self.pinged = self.pinged, ()
        due, waited_s, most_s = self.wake_at, self._patience_s, max_patience_s(self.timeout_s)
        self._patience_s = min(most_s, 2 * waited_s)
        self.wake_at = now + self._patience_s
        if now > due + waited_s:  # the event loop was blocked, and may have unread replies
            return None
        if late in heard:
            if not self._try_overdue_hedge(now):
                return None
            reason = Reason.OVERDUE
        elif waited_s == most_s or self._try_hedge(bool(heard) or not compared, waited_s, now):
            self.coordinators.on_silent(late, due - waited_s)
            reason = Reason.SILENT if waited_s == most_s else Reason.LATE
            self.wake_at = now  # if there is no other coordinator yet, find out again soon
        else:
            self._ping(now)  # at once, or pauses would double the time until failover
            return None
        self.is_first, self.is_given_up = False, True
        return reason

    def _ping(self, now: float) -> None:
        all_, one, size = self.coordinators, self.coordinator, small_size(self.message)
        wait_s = most_s = max_patience_s(self.timeout_s)
        if not self._patience_s and not self._pings_at_once:
            due = self.sent_at + min(most_s, all_.ping_after_s(one, size) if size else most_s)
            if now < due:
                self.wake_at = due
                return
        if size and self.is_first:
            wait_s = min(most_s, max(self._patience_s, all_.hedge_after_s(one)))
        self.pinged = [one, *all_.to_compare(one, now)] if wait_s < most_s else [one]
        self._patience_s, self.wake_at = wait_s, now + wait_s

    def _try_hedge(self, is_only_one: bool, waited_s: float, now: float) -> bool:
        all_, one = self.coordinators, self.coordinator
        is_late = all_.hedge_after_s(one) <= 2 * waited_s  # or the load has risen since the ping
        return is_only_one and is_late and all_.try_hedge(one, len(self.rows), now)

    def _try_overdue_hedge(self, now: float) -> bool:
        all_, one, waited_s = self.coordinators, self.coordinator, now - self.sent_at
        # Without pings, the coordinator would stay slow for good.
        if not self.is_first or self.is_traced or not one.has_pings or waited_s >= self.timeout_s:
            return False
        # Beside a hedge, a failed condition is not final, so slow nodes would make it "unknown".
        if has_conditions(self.message):
            return False
        # Under overload the default time-out grows, to several times the slowest answer.
        if waited_s >= max(MAX_LATE_S, self.timeout_s / 2):
            return all_.try_leave(one, now) or all_.try_hedge(one, len(self.rows), now)
        size = small_size(self.message)
        explained_s = OVERDUE_FACTOR * all_.lateness.late_s(one, size) + all_.load_s
        is_overdue = waited_s >= max(explained_s, min(MAX_LATE_S, OVERDUE_SHARE * self.timeout_s))
        return size > 0 and is_overdue and all_.try_hedge(one, len(self.rows), now)

    def on_reply(self, now: float) -> None:
        """Report this attempt's duration to the record of the coordinators."""
        all_, one, took_s = self.coordinators, self.coordinator, now - self.sent_at
        if self.is_given_up:
            all_.on_heard(one, now)
        if self.reason is None and not self.is_traced:
            all_.budget.requests += 1
            if all_.lateness.may_learn(one, took_s, now) and (size := small_size(self.message)):
                all_.on_answers(one, 1, took_s, took_s, now, size)
