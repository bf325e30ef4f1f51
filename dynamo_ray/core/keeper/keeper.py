"""The keeper: from an observation of Ray and the members to the actions that are due.

Every member has a keeper, and so has one small actor that Ray restarts. Each of them restarts dead
members. One, the leader, also moves members (repairs.py), and adds and replaces nodes
(core/following/follower.py).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.following.follower import LEADER_TIMEOUT_S, Follower, FollowerEffect
from dynamo_ray.core.following.journal import Journal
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
    changes: list[FollowerEffect]
    """The changes of the ring. Each may be made only if the journal could just be saved."""


class Keeper:
    """The decisions of one keeper. `now` is the monotonic time of its process, in seconds.

    `follower` has the journal, which names the leader. `_since` says since when each repair has
    been needed without a break. `_requested` is the number of machines that this keeper has asked
    for. A keeper that takes over needs none of them, and only waits longer.
    """

    def __init__(
        self, me: str, now: float, waits: Waits | None = None, timeout_s: float = LEADER_TIMEOUT_S
    ) -> None:
        self.follower = Follower(me, timeout_s)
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
        follower = self.follower
        follower.on_journal(journal, now)
        if self._me in coordinators:
            may_lead = follower.may_take_over(now, coordinators)
        else:
            may_lead = now - max(follower.changed_at, self._began_at) > 2 * self._timeout_s
        return follower.renewed() if may_lead and not follower.leads else None

    def decide(
        self, seen: Observation, now: float, wall_s: float, problems: Sequence[str] = ()
    ) -> Decision:
        """Return what is due. `problems` are the errors of the last round's changes."""
        waits = dict(needed(seen, self._waits))
        since = {one: self._since.get(one, now) for one in waits}
        self._since = {one: at for one, at in since.items() if now - at < waits[one]}
        actions: list[Action] = [one for one in waits if one not in self._since]
        follower, journal, changes = self.follower, None, list[FollowerEffect]()
        if seen.following:
            journal, changes = follower.decide(seen.following, now, wall_s, problems)
        elif not (seen.is_following and follower.leads):
            follower.on_not_following()
            journal = follower.renewed() if seen.survey else None
        if follower.lacking != self._requested:
            self._requested, self._request_again_at = follower.lacking, now
            self._request_pauses.reset()
        if now >= self._request_again_at:
            self._request_again_at = now + self._request_pauses.next_s() if self._requested else inf
            actions.append(RequestMachines(follower.lacking))
        return Decision(actions, journal, changes)
