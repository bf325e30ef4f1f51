"""A client's record of its coordinators' health, and the order in which it tries them.

    state      begins with                       ends
    slow       a late or overdue hedge           0.25 to 2 s after it is heard (core/lateness.py)
    cut off    an answer from too few owners,    after CUT_OFF_S
               or none for half of a time-out
    unhealthy  an unanswered ping                when it is heard
               a refusal or a lost connection    after FAILED_S

A call prefers a coordinator in none of these states, then one that is slow or cut off, then an
unhealthy one, and last one without a connection. Connections are pinged between calls too.
Times are monotonic, in seconds.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import Protocol, TypeVar

from dynamo_ray.core.lateness import (
    FACTOR,
    MIN_LATE_S,
    HedgeBudget,
    Lateness,
    load_s,
)
from dynamo_ray.core.membership.pool import try_order

BURST = 64  # keys
MIN_ANSWERS = 20  # of fewer, even the quickest may have been delayed by load
SHARE = 0.75  # of the time after which an answer is late; two such waits come before a hedge
FAILED_S = 0.2  # a coordinator that fails fast has no load, and would attract all requests
CUT_OFF_S = 5.0
SETTLED_S = 0.5  # between two repeated reads while they bring nothing


class Coordinator(Protocol):
    """The facts that a client's decisions read from a channel."""

    @property
    def connected(self) -> bool: ...

    @property
    def has_pings(self) -> bool: ...


C = TypeVar("C", bound=Coordinator)


@dataclass(slots=True)
class Health:
    """The client's record of a coordinator's health."""

    unhealthy_since: float = -inf
    unhealthy_until: float = -inf  # infinite while it is silent
    cut_off_until: float = -inf
    quickest_s: float = inf  # its quickest answer,
    answers: int = 0  # of so many


class Coordinators[C: Coordinator]:
    """The coordinators to which a client has channels."""

    def __init__(self, turn: int = 0) -> None:
        self.turn = turn  # rotates the choice among equals
        self.load: dict[C, int] = {}  # keys in progress, also at those that are no longer used
        self.lateness: Lateness[C] = Lateness()
        self.budget = HedgeBudget(BURST)
        self.avoided: frozenset[C] = frozenset()  # slow, cut off or unhealthy at the last look
        self.stays_until = -inf  # none counts as cut off before then, because none did better
        self.settled_until = -inf  # likewise, no degraded read is repeated
        self.redials_until = -inf  # a load balancer may lead to another coordinator until then
        self._health: dict[C, Health] = {}  # the near ones first, then the far ones
        self._near: list[C] = []
        self._far: list[C] = []
        self._has_answers = False

    def use(self, near: Iterable[C], far: Iterable[C] = (), extra: Iterable[C] = ()) -> None:
        """Follow a new choice of coordinators (locality.py), and forget the others."""
        self._near, self._far, before = list(near), list(far), self._health
        chosen = dict.fromkeys([*self._near, *self._far, *extra], 0)
        self._health = {one: before.pop(one, Health()) for one in chosen}
        self.load = chosen | self.load
        self.lateness.forget(before)

    def _of(self, coordinator: C) -> Health:
        return self._health.get(coordinator) or Health()  # a call may outlast the choice

    # ---- events

    def on_answers(
        self, coordinator: C, count: int, least_s: float, most_s: float, now: float, size: int = 0
    ) -> None:
        """Learn from the range of the latencies of `count` small requests of `size` bytes."""
        self.lateness.on_answer(coordinator, most_s, now, size)
        self._has_answers, health = True, self._of(coordinator)
        health.quickest_s, health.answers = min(health.quickest_s, least_s), health.answers + count

    def on_heard(self, coordinator: C, at: float) -> None:
        self.lateness.on_heard(coordinator, at)
        health = self._of(coordinator)
        if health.unhealthy_until == inf and at >= health.unhealthy_since:
            health.unhealthy_until = -inf

    def on_silent(self, coordinator: C, pinged_at: float) -> None:
        if coordinator.has_pings:  # or nothing would end it
            self._set_unhealthy(coordinator, pinged_at, inf)

    def on_failed(self, coordinator: C, now: float) -> None:
        self._set_unhealthy(coordinator, now, now + FAILED_S)

    def _set_unhealthy(self, coordinator: C, since: float, until: float) -> None:
        health = self._of(coordinator)
        if health.unhealthy_until < since:
            health.unhealthy_since = since
        health.unhealthy_until = until
        self.avoided |= {coordinator}

    def on_lacking_owners(self, coordinator: C, is_retry: bool, now: float) -> bool:
        """Note a degraded or unavailable key. Return whether a degraded read is worth repeating."""
        self.try_leave(coordinator, now)
        if now < self.stays_until and (is_retry or not self.others(coordinator, now)):
            self.settled_until = now + SETTLED_S
        return now >= self.settled_until

    def try_leave(self, coordinator: C, now: float) -> bool:
        """Count a coordinator as cut off, and return True, unless the others are too."""
        if now < self.stays_until:
            return False
        if all(now < self._of(one).cut_off_until for one in self.others(coordinator, now)):
            self.stays_until = now + CUT_OFF_S  # the nodes are the cause
            for health in self._health.values():
                health.cut_off_until = -inf
            return False
        self._of(coordinator).cut_off_until = now + CUT_OFF_S
        self.avoided |= {coordinator}
        return True

    def try_hedge(self, late: C, keys: int, now: float) -> bool:
        """Return whether the budget allows a hedge. If so, spend it, and count `late` as slow."""
        distance_s, others = self.lateness.distance_s, self.others(late, now)
        self.budget.on_tick(now)
        if late not in self._health or not others or self.budget.left < 1:
            return False
        self.budget.spend(keys)
        if min(map(distance_s, others)) < distance_s(late) + MIN_LATE_S:  # or avoiding costs more
            self.lateness.on_late(late, now)
            self.avoided |= {late}
        return True

    # ---- how long to wait

    @property
    def load_s(self) -> float:
        """The delay that the client's own requests may cause."""
        return load_s(sum(self.load.values()))

    def ping_after_s(self, coordinator: C, size: int = 0) -> float:
        """Return how long to wait for the answer to a request of `size` bytes before a ping."""
        return SHARE * self.lateness.late_s(coordinator, size)

    def hedge_after_s(self, coordinator: C) -> float:
        """Return how long to wait for the answer to that ping."""
        distance_s, health = self.lateness.distance_s(coordinator), self._of(coordinator)
        if distance_s and not self._has_answers:  # the wait before the ping was long already
            late_s = FACTOR * distance_s + MIN_LATE_S
        else:
            # A ping shares the answers' delays under load. What even the quickest answer has taken
            # beyond the distance was a wait for nodes, which a ping does not have.
            nodes_s = max(0, health.quickest_s - distance_s) if health.answers >= MIN_ANSWERS else 0
            late_s = distance_s + max(MIN_LATE_S, self.lateness.usual_s - FACTOR * nodes_s)
        return max(SHARE * late_s, self.load_s)

    # ---- which one to ask

    def is_unhealthy(self, coordinator: C, now: float, for_s: float = 0.0) -> bool:
        health = self._of(coordinator)
        return health.unhealthy_since + for_s <= now < health.unhealthy_until

    def first(self, now: float) -> C | None:
        """Return a lightly loaded coordinator that is not avoided, without taking a turn."""
        avoided = self._avoided_at(now)
        for tier in self._near, self._far:
            if usable := [one for one in tier if one.connected and one not in avoided]:
                return self._by_load(usable, self.turn + 1)[0]
        return None

    def ordered(self, now: float) -> list[C]:
        """Return the coordinators in the order in which a call tries them."""
        self.turn += 1
        near, far, avoided = self._near, self._far, self._avoided_at(now)
        if not avoided and all([one.connected for one in near + far]):
            return self._by_load(near, self.turn) + far
        spares = islice((one for one in self._health if one.connected and one not in avoided), 2)
        ranked: dict[tuple[bool, ...], list[C]] = {}
        for one in dict.fromkeys([*near, *far, *spares]):
            rank = not one.connected, self.is_unhealthy(one, now), one in avoided, one not in near
            ranked.setdefault(rank, []).append(one)
        return [one for rank in sorted(ranked) for one in self._by_load(ranked[rank], self.turn)]

    def others(self, coordinator: C, now: float) -> list[C]:
        """Return the other healthy coordinators, first those least likely to share its cut."""
        avoided, is_far = self._avoided_at(now), coordinator in self._far
        others = self._healthy(self._health, coordinator, now)
        return sorted(others, key=lambda one: (one in avoided, (one in self._far) == is_far))

    def to_compare(self, late: C, now: float) -> list[C]:
        """Return other coordinators whose pings would be on time unless all are delayed."""
        others = self._healthy(self._by_load(self._near, self.turn) + self._far, late, now)
        distance_s, wait_s = self.lateness.distance_s, self.hedge_after_s(late)
        return [one for one in others if FACTOR * distance_s(one) < wait_s][:2]  # one may hang too

    def _healthy(self, some: Iterable[C], but: C, now: float) -> list[C]:
        others = (one for one in some if one is not but and one.connected)
        return [one for one in others if not self.is_unhealthy(one, now)]

    def _avoided_at(self, now: float) -> frozenset[C]:
        if self.avoided:
            self.lateness.on_tick(now)
            self.avoided = self.lateness.slow.union(
                one
                for one in self.avoided
                if now < self._of(one).cut_off_until or self.is_unhealthy(one, now)
            )
        return self.avoided

    def _by_load(self, some: list[C], turn: int) -> list[C]:
        load = self.load
        return [some[index] for index in try_order([load[one] for one in some], turn)]
