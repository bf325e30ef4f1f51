"""Chooses the coordinator, the pause and the options of a call's next attempt (call.py)."""

from dataclasses import dataclass, field

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.client import replies
from dynamo_ray.core.client.attempts import Attempt, Reason
from dynamo_ray.core.client.coordinators import C, Coordinator, Coordinators
from dynamo_ray.core.messages.unions import ClientRequest

ROUNDS = 3
PAUSE_S = 0.05
ANEW = Reason.OVERLOAD, Reason.UPDATE


@dataclass(slots=True, eq=False)
class Resends[C: Coordinator]:
    """The record of a call's attempts so far, from which the next one is chosen."""

    tried: list[C] = field(default_factory=list)  # since the call last began anew
    ended: Attempt[C] = field(init=False)  # the attempt that has ended last
    to_flag: Attempt[C] = field(init=False)  # the last success that needs a FLAG
    again: bool = False  # writes are flagged as retries
    overloads: int = 0  # resends for OVERLOAD
    updates: int = 0  # resends for UPDATE

    def message_for(self, message: ClientRequest) -> ClientRequest:
        return replies.resent(message, self.again)

    def coordinator_for(
        self, reason: Reason, all_: Coordinators[C], pending: list[Attempt[C]], now: float
    ) -> C | None:
        if reason is Reason.FLAG:
            return self.to_flag.coordinator
        asked = [one.coordinator for one in pending]
        free = [one for one in all_.ordered(now) if one not in asked]
        if reason is Reason.TOO_FEW_OWNERS:
            others = all_.others(self.ended.coordinator, now) + free
            free = [one for one in others if one not in self.tried]
        elif reason is Reason.FAILOVER and now < all_.redials_until:
            pass  # each new connection may have a new coordinator, so there is no last round
        elif reason not in ANEW:
            free = [one for one in free if self.tried.count(one) < ROUNDS]
            free.sort(key=self.tried.count)
        return free[0] if free else None

    def pause_s(self, reason: Reason, coordinator: C, timeout_s: float) -> float:
        if reason is Reason.FLAG:
            return 0.0
        if reason is Reason.OVERLOAD:
            return Backoff(PAUSE_S, max(PAUSE_S, timeout_s / 8)).nth_s(self.overloads)
        rounds = min(ROUNDS, self.tried.count(coordinator))
        return (self.updates if reason is Reason.UPDATE else rounds) * PAUSE_S
