"""Turns the conditions that nodes report into a coordinator's choice of nodes."""

from collections.abc import Set

from dynamo_ray.core.membership.ring import NodeId, Ring
from dynamo_ray.core.messages.conditions import BEHIND, HINTS_FULL, STALLED
from dynamo_ray.core.settings import Settings


class NodeConditions:
    """The nodes that answer pings, but should not get every request.

    full       those that take no hinted copies beyond W
    behind     those that have been away, and have not caught up. They mint last, because their
               stale clocks would give puts without a context no tickets
    _stalled   those whose log is stalled
    _reported  the last condition of each node
    """

    def __init__(self, settings: Settings) -> None:
        self._quorum = max(settings.r, settings.w, settings.n // 2 + 1)
        self.full: frozenset[NodeId] = frozenset()
        self.behind: frozenset[NodeId] = frozenset()
        self._stalled: frozenset[NodeId] = frozenset()
        self._reported: dict[NodeId, int] = {}

    def on_reported(self, node: NodeId, condition: int) -> bool:
        """Note a node's condition. Return whether it has changed."""
        before, self._reported[node] = self._reported.get(node), condition
        if condition == (before or 0):
            return False
        # A node also falls behind by one late copy. That is not worth a second writer in many
        # clocks, so only a node that was away counts, or one that is seen for the first time.
        if before is None and condition & BEHIND:
            self.behind |= {node}
        self.full, self._stalled = self._with(HINTS_FULL), self._with(STALLED)
        return True

    def _with(self, flag: int) -> frozenset[NodeId]:
        return frozenset(node for node, condition in self._reported.items() if condition & flag)

    def on_tick(self, ring: Ring, away: Set[NodeId], untold: Set[NodeId]) -> None:
        """Update `behind`. The `untold` nodes may not know yet of copies that they have missed."""
        if self.behind or away:
            lasting = (self.behind & (self._with(BEHIND) | untold)) | away
            self.behind = lasting.intersection(one.node for one in ring.members)

    def bypassed(self, ring: Ring, suspected: frozenset[NodeId]) -> frozenset[NodeId]:
        """Return the `suspected` nodes, and the stalled ones that requests can do without."""
        if not self._stalled:
            return suspected
        # If a shared disk stalls all owners for a moment, requests should wait and not fail.
        away, needed = suspected | self._stalled, set[NodeId]()
        has_stand_ins = sum(one.node not in away for one in ring.members) >= self._quorum
        for owners in map(set, ring.route_owners):
            left, is_lone = len(owners - away), len(owners & self._stalled - suspected) == 1
            if left < self._quorum and not (left and is_lone and has_stand_ins):
                needed.update(owners)
        return suspected | (self._stalled - needed).intersection(one.node for one in ring.members)
