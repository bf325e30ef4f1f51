"""The keeper: from an observation of Ray and the members to the actions that are due.

Every member has a keeper, and so has one small actor that Ray restarts. Each of them restarts dead
members. One, the leader, also moves members (repairs.py), and adds and replaces nodes
(core/autoscaling/autoscaler.py).
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from dynamo_ray.core.autoscaling.autoscaler import LEADER_TIMEOUT_S, Autoscaler, AutoscalerEffect
from dynamo_ray.core.autoscaling.journal import Journal
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.keeper.observation import Observation
from dynamo_ray.core.keeper.repairs import Repair, Waits, needed

# The machine that came may be one that cannot hold data, and so may all of its kind.
REQUEST_AGAIN_S, MAX_REQUEST_AGAIN_S = 600.0, 86_400.0


@dataclass(frozen=True, slots=True)
class RequestMachines:
    """Ask Ray's autoscaler for `count` more machines, instead of any earlier request."""

    count: int


Action = Repair | RequestMachines


class Decision(NamedTuple):
    actions: list[Action]
    """The actions to take even if the journal cannot be saved."""
    journal: Journal | None
    """The journal to save, which renews the lead. A leader that sees too little has none."""
    changes: list[AutoscalerEffect]
    """The changes of the ring. Each may be made only if the journal could just be saved."""


class Keeper:
    """The decisions of one keeper. `now` is the monotonic time of its process, in seconds.

    `autoscaler` has the journal, which names the leader. `_since` says since when each repair has
    been needed without a break. `_requested` is the number of machines that this keeper has asked
    for. A keeper that takes over needs none of them, and only waits longer.
    """

    def __init__(
        self, me: str, now: float, waits: Waits | None = None, timeout_s: float = LEADER_TIMEOUT_S
    ) -> None:
        self.autoscaler = Autoscaler(me, timeout_s)
        self._me, self._began_at = me, now
        self._waits, self._timeout_s = waits or Waits(), timeout_s
        self._since: dict[Repair, float] = {}
        self._requested, self._request_again_at = 0, inf
        self._request_pauses = Backoff(REQUEST_AGAIN_S, MAX_REQUEST_AGAIN_S)

    @property
    def is_waiting(self) -> bool:
        """Whether a repair is needed, but not due yet."""
        return bool(self._since)

    def claim(self, journal: Journal, now: float, coordinators: Collection[str]) -> Journal | None:
        """Learn the journal. Return one that makes this keeper the leader, if it is to take over.

        `coordinators` are those that serve. Another keeper leads only while none of them does.
        """
        autoscaler = self.autoscaler
        autoscaler.on_journal(journal, now)
        if self._me in coordinators:
            may_lead = autoscaler.may_take_over(now, coordinators)
        else:
            may_lead = now - max(autoscaler.changed_at, self._began_at) > 2 * self._timeout_s
        return autoscaler.renewed() if may_lead and not autoscaler.leads else None

    def decide(
        self, seen: Observation, now: float, wall_s: float, problems: Sequence[str] = ()
    ) -> Decision:
        """Return what is due. `problems` are the errors of the last round's changes."""
        waits = dict(needed(seen, self._waits))
        since = {one: self._since.get(one, now) for one in waits}
        self._since = {one: at for one, at in since.items() if now - at < waits[one]}
        actions: list[Action] = [one for one in waits if one not in self._since]
        autoscaler, journal, changes = self.autoscaler, None, list[AutoscalerEffect]()
        if seen.autoscaling:
            journal, changes = autoscaler.decide(seen.autoscaling, now, wall_s, problems)
        elif not (seen.is_autoscaling and autoscaler.leads):
            autoscaler.on_disabled()
            journal = autoscaler.renewed() if seen.survey else None
        if autoscaler.lacking != self._requested:
            self._requested, self._request_again_at = autoscaler.lacking, now
            self._request_pauses.reset()
        if now >= self._request_again_at:
            self._request_again_at = now + self._request_pauses.next_s() if self._requested else inf
            actions.append(RequestMachines(autoscaler.lacking))
        return Decision(actions, journal, changes)
