"""Routes: the nodes that should get a partition's requests now (Dynamo §4.3, §4.6).

A route is an immutable snapshot of one member's view. Its `owners` are the first N nodes of the
preference list, reachable or not. Its `spares` are the remaining nodes, from which stand-ins are
chosen. `suspected` are the nodes that the member believes to be unreachable.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field

from dynamo_ray.core.membership.ring import NodeId, Ring
from dynamo_ray.core.values import value

Place = tuple[str, str]  # zone, machine


@value
class Route:
    """A partition's owners and possible stand-ins (`spares`), each in order of preference."""

    owners: tuple[NodeId, ...]
    spares: tuple[NodeId, ...]
    suspected: frozenset[NodeId] = frozenset()
    places: Mapping[NodeId, Place] = field(default_factory=dict, compare=False, repr=False)

    @property
    def healthy_owners(self) -> tuple[NodeId, ...]:
        return self._healthy(self.owners)

    @property
    def healthy_spares(self) -> tuple[NodeId, ...]:
        return self._healthy(self.spares)

    def _healthy(self, nodes: tuple[NodeId, ...]) -> tuple[NodeId, ...]:
        if not self.suspected:
            return nodes
        return tuple(node for node in nodes if node not in self.suspected)


def routes(ring: Ring, suspected: frozenset[NodeId] = frozenset()) -> tuple[Route, ...]:
    copies, places = ring.copies, ring.places
    orders = ring.preferences
    return tuple(Route(order[:copies], order[copies:], suspected, places) for order in orders)


def minters(
    route: Route, strict: bool = False, slow: frozenset[NodeId] = frozenset()
) -> tuple[NodeId, ...]:
    """Return the nodes that may mint a put, in the order in which to try them.

    A `strict` put uses no stand-ins. Owners in `slow` come after the other healthy owners.
    """
    spares = () if strict else route.healthy_spares
    healthy = route.healthy_owners
    if slow:
        healthy = tuple(sorted(healthy, key=slow.__contains__))
    if not route.suspected:
        return healthy + spares
    return healthy + spares + tuple(node for node in route.owners if node not in healthy)


class StandIns:
    __slots__ = ("_replaced", "_route", "_used")

    def __init__(self, route: Route) -> None:
        self._route = route
        self._used: frozenset[NodeId] = frozenset()
        self._replaced: frozenset[NodeId] = frozenset()

    def use(self, node: NodeId) -> None:
        self._used |= {node}

    def next_for(self, owner: NodeId) -> NodeId | None:
        """Pick an unused stand-in for `owner`, or return None if there is none.

        Nodes in a zone or on a machine that holds no other copy of the key are preferred.
        """
        free = [node for node in self._route.healthy_spares if node not in self._used]
        if not free:
            return None
        self._replaced |= {owner}
        found = self._most_isolated(free) if self._route.places else free[0]
        self._used |= {found}
        return found

    def _most_isolated(self, free: list[NodeId]) -> NodeId:
        places = self._route.places
        others = self._used.union(self._route.healthy_owners) - self._replaced
        taken = {places[node] for node in others}
        zones = {zone for zone, _ in taken}
        return min(free, key=lambda node: (places[node][0] in zones, places[node] in taken))


def stand_ins_of(route: Route) -> dict[NodeId, NodeId]:
    """Return {stand-in: suspected owner}, as a put chooses them if a healthy owner mints it."""
    stand_ins = StandIns(route)
    chosen = [(stand_ins.next_for(one), one) for one in route.owners if one in route.suspected]
    return {node: owner for node, owner in chosen if node is not None}
