"""Decides when a client sends a small request to a second coordinator, and which ones it avoids.

A late answer may be the nodes' fault, so the client first pings the coordinator, and hedges if that
ping is late too, while another coordinator answers one. A request that has used much of its
time-out is *overdue*. It is hedged anyway, because the coordinator's links to the nodes may be
stalled. Times are monotonic, in seconds.

The client also *leaves* a coordinator that seems cut off from nodes, because it has given a
degraded answer, or none for half of a time-out. Such a request is hedged whatever its size.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import islice
from math import inf
from typing import Generic, TypeVar

from dynamo_ray.core.lateness import (
    FACTOR,
    MAX_KEYS,
    MAX_LATE_S,
    MIN_LATE_S,
    HedgeBudget,
    Lateness,
    load_s,
)
from dynamo_ray.core.messages.exact import ClientExact, Kind
from dynamo_ray.core.messages.messages import ClientGet, ClientPut
from dynamo_ray.core.messages.sizes import adds_many_siblings, size_of
from dynamo_ray.core.messages.unions import ClientRequest
from dynamo_ray.core.settings import Settings

BURST = 64  # keys
MIN_ANSWERS = 20  # of fewer, even the quickest may have been delayed by load
SHARE = 0.75  # of the time after which an answer is late; two such waits come before a hedge
OVERDUE_SHARE = 1 / 3  # of the time-out; the rest is left for a second coordinator
OVERDUE_FACTOR = 4  # times a late answer; below that, overload may explain the wait
LEFT_S = 5.0  # how long a coordinator that seems cut off is avoided
SETTLED_S = 0.5  # between two repeated reads while they bring nothing

C = TypeVar("C")  # what identifies a coordinator


def small_size(request: ClientRequest) -> int:
    """Return the size of a request that may be hedged as soon as it is late, and otherwise 0."""
    if type(request) not in (ClientGet, ClientPut, ClientExact) or len(request.keys) > MAX_KEYS:
        return 0
    if isinstance(request, ClientPut) and adds_many_siblings(request):
        return 0
    return size_of(request)


def has_conditions(request: ClientRequest) -> bool:
    """Return whether a request has a conditional write. A renewal needs its key to exist."""
    if not isinstance(request, ClientExact):
        return False
    return Kind.RENEW in request.kinds or any(one is not None for one in request.conditions)


def leave_after_s(request: ClientRequest, timeout_s: float) -> float:
    """Return how long a request of any size waits before its coordinator seems cut off."""
    # Under overload the default time-out grows, to several times the slowest answer.
    has_keys = type(request) in (ClientGet, ClientPut, ClientExact)
    return max(MAX_LATE_S, timeout_s / 2) if has_keys and not has_conditions(request) else inf


def has_usual_quorum(request: ClientGet | ClientPut, settings: Settings) -> bool:
    """Return whether a request needs no more owners than one with default options."""
    return request.options.quorum <= (settings.r if type(request) is ClientGet else settings.w)


class Hedging(Generic[C]):
    def __init__(self) -> None:
        self._left_at: dict[C, float] = {}
        self._stays_until = -inf  # no coordinator is left before then, because none did better
        self._settled_until = -inf  # likewise, no degraded read is repeated
        self._answers = Lateness[C]()
        self._quickest: dict[C, tuple[float, int]] = {}  # in seconds, and of how many answers
        self._has_answers = False
        self._budget = HedgeBudget(BURST)

    def ping_after_s(self, coordinator: C, size: int = 0) -> float:
        """Return how long to wait for the answer to a request of `size` bytes before a ping."""
        return SHARE * self._answers.late_s(coordinator, size)

    def earliest_ping_s(self) -> float:
        """Return a lower bound of `ping_after_s`."""
        return SHARE * self._answers.usual_s

    def hedge_after_s(self, coordinator: C, keys: int = 0) -> float:
        """Return how long to wait for the answer to that ping, with `keys` in progress in all."""
        return max(self._late_ping_s(coordinator), load_s(keys))

    def overdue_s(
        self, coordinator: C, request: ClientRequest, timeout_s: float, keys: int = 0
    ) -> float:
        """Return how long to wait for a coordinator that answers pings, with `keys` in progress."""
        # Beside a hedge, a failed condition is not final, so slow nodes would make it "unknown".
        if not (size := small_size(request)) or has_conditions(request):
            return inf
        explained_s = OVERDUE_FACTOR * self._answers.late_s(coordinator, size) + load_s(keys)
        return max(explained_s, min(MAX_LATE_S, OVERDUE_SHARE * timeout_s))

    def _late_ping_s(self, coordinator: C) -> float:
        distance_s = self._answers.distance_s(coordinator)
        if distance_s and not self._has_answers:  # the wait before the ping was long already
            return SHARE * (FACTOR * distance_s + MIN_LATE_S)
        # A ping shares the answers' delays under load. What even the quickest answer has taken
        # beyond the distance was a wait for nodes, which a ping does not have.
        quickest_s, count = self._quickest.get(coordinator, (inf, 0))
        nodes_s = max(0.0, quickest_s - distance_s) if count >= MIN_ANSWERS else 0.0
        return SHARE * (distance_s + max(MIN_LATE_S, self._answers.usual_s - FACTOR * nodes_s))

    def slow(self, now: float) -> frozenset[C]:
        """Return the coordinators to avoid, even if they answer pings again."""
        self._answers.on_tick(now)
        self._left_at = {one: at for one, at in self._left_at.items() if now < at + LEFT_S}
        return self._answers.slow.union(self._left_at)

    def stays(self, now: float) -> bool:
        return now < self._stays_until

    def on_none_better(self, now: float) -> None:
        """Note that the same keys lack owners at a second coordinator, or that there is none."""
        if self.stays(now):
            self._settled_until = now + SETTLED_S

    def takes_degraded_reads(self, now: float) -> bool:
        return now < self._settled_until

    def try_leave(self, coordinator: C, others: Iterable[C], now: float) -> bool:
        """Avoid a coordinator that seems cut off, and return True, unless the `others` do too."""
        if self.stays(now):
            return False
        if all(now < self._left_at.get(one, -inf) + LEFT_S for one in others):
            self._left_at, self._stays_until = {}, now + LEFT_S  # the nodes are the cause
            return False
        self._left_at[coordinator] = now
        return True

    def on_answers(
        self, coordinator: C, count: int, quickest_s: float, slowest_s: float, now: float
    ) -> None:
        self._budget.requests += count
        self._answers.on_answer(coordinator, slowest_s, now)
        self._note_quickest(coordinator, quickest_s, count)

    def on_answer(self, coordinator: C, request: ClientRequest, took_s: float, now: float) -> None:
        self._budget.requests += 1
        if self._answers.may_learn(coordinator, took_s, now) and (size := small_size(request)):
            self._answers.on_answer(coordinator, took_s, now, size)
            self._note_quickest(coordinator, took_s, 1)

    def _note_quickest(self, coordinator: C, took_s: float, count: int) -> None:
        self._has_answers = True
        quickest_s, before = self._quickest.get(coordinator, (inf, 0))
        self._quickest[coordinator] = min(quickest_s, took_s), before + count

    def on_ping(self, coordinator: C, took_s: float, now: float) -> None:
        self._answers.on_heard(coordinator, now)
        self._answers.on_round_trip(coordinator, took_s)

    def to_compare(self, late: C, healthy: Iterable[C]) -> list[C]:
        """Return other coordinators whose pings would be on time unless all are delayed."""
        distance_s, wait_s = self._answers.distance_s, self.hedge_after_s(late)
        near = (one for one in healthy if one != late and FACTOR * distance_s(one) < wait_s)
        return list(islice(near, 2))  # one of them may hang too

    def try_hedge(self, late: C, healthy: Iterable[C], now: float, keys: int = 1) -> bool:
        """Return whether a request may be sent to another coordinator, and count its keys if so."""
        distance_s = self._answers.distance_s
        others_s = [distance_s(one) for one in healthy if one != late]
        self._budget.on_tick(now)
        if not others_s or self._budget.left < 1:
            return False
        self._budget.spend(keys)
        if min(others_s) < distance_s(late) + MIN_LATE_S:  # or avoiding it would cost more
            self._answers.on_late(late, now)
        return True

    def forget(self, coordinators: Collection[C]) -> None:
        self._answers.forget(coordinators)
        for one in coordinators:
            self._quickest.pop(one, None)
