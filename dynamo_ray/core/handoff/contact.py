"""Pauses hinted handoff after a disconnection, until gossip shows that this node was not removed.

The cluster collects tombstones without consulting removed or replaced nodes. If such a node
returned and delivered its hints, deleted values would come back. See the rule joint-removal in
docs/internals/invariants.md.
"""

from collections.abc import Iterable

from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.messages.effects import Effect, ExchangeViews


class Contact:
    def __init__(self, me: bytes) -> None:
        self._me = me
        self._is_member = True
        self.interrupted: set[bytes] = set()
        """The nodes that get no hints, because they may have ended this node's membership."""

    def on_view(self, view: View) -> None:
        self._is_member = self._me not in view.removals
        self.interrupted.difference_update(view.removals)
        if not self._is_member:  # an owner that refuses hints now may take them much later
            self.interrupted.update(view.nodes())

    def on_interrupted(self, nodes: Iterable[bytes]) -> None:
        self.interrupted.update(nodes)

    def on_exchanged(self, node: bytes) -> None:
        """Resume hinted handoff to `node` if gossip with it shows that we are still in the cluster.

        Handoff pauses on a disconnection, because we may be removed meanwhile. A removed node's
        hints could bring back deleted values.
        """
        if self._is_member:
            self.interrupted.discard(node)

    def on_tick(self, owners: Iterable[bytes], unreachable: frozenset[bytes]) -> list[Effect]:
        """Request gossip with reconnected `owners`, to learn whether we are still in the cluster.

        Hinted handoff waits for this, since a removed node's hints could bring back deleted values.
        """
        self.on_interrupted(unreachable)
        due = (one for one in owners if one in self.interrupted and one not in unreachable)
        return list(map(ExchangeViews, due)) if self._is_member else []
