"""Routes: the nodes that should get a partition's requests now (Dynamo §4.3, §4.6).

A route is an immutable snapshot of one member's view. Its `owners` are the first N nodes of the
preference list, reachable or not. Its `spares` are the remaining nodes, from which stand-ins
(fallback replicas) are chosen. `suspected` are the nodes that the member considers unreachable.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import field
from itertools import filterfalse

from dynamo_ray.core.membership.ring import NodeId, Ring
from dynamo_ray.core.membership.spares import Place
from dynamo_ray.core.values import value


@value
class Route:
    """A partition's preference list: its owners, then its fallback replicas (`spares`)."""

    owners: tuple[NodeId, ...]
    spares: Iterable[NodeId]
    suspected: frozenset[NodeId] = frozenset()
    places: Mapping[NodeId, Place] = field(default_factory=dict, compare=False, repr=False)
    live_zones: frozenset[str] | None = field(default=None, compare=False, repr=False)
    """The zones with a node that is not suspected. If known, they shorten searches of `spares`."""

    @property
    def healthy_owners(self) -> tuple[NodeId, ...]:
        if not self.suspected:
            return self.owners
        return tuple(filterfalse(self.suspected.__contains__, self.owners))

    @property
    def healthy_spares(self) -> Iterator[NodeId]:
        return filterfalse(self.suspected.__contains__, self.spares)


def routes(ring: Ring, suspected: frozenset[NodeId] = frozenset()) -> tuple[Route, ...]:
    live_zones = frozenset(one.zone for one in ring.members if one.node not in suspected)
    return tuple(
        Route(owners, ring.spares(owners), suspected, ring.places, live_zones)
        for owners in ring.route_owners
    )


def minters(
    route: Route, strict: bool = False, slow: frozenset[NodeId] = frozenset()
) -> Iterator[NodeId]:
    """Yield the nodes that may assign a put's version, in the order in which to try them.

    A `strict` put uses no fallback replicas. Owners in `slow` come after the other healthy owners.
    """
    healthy = route.healthy_owners
    yield from sorted(healthy, key=slow.__contains__) if slow else healthy
    if not strict:
        yield from route.healthy_spares
    yield from (node for node in route.owners if node not in healthy)


class StandIns:
    __slots__ = ("_replaced", "_route", "_used")

    def __init__(self, route: Route) -> None:
        self._route = route
        self._used: frozenset[NodeId] = frozenset()
        self._replaced: frozenset[NodeId] = frozenset()

    def use(self, node: NodeId) -> None:
        self._used |= {node}

    def next_for(self, owner: NodeId) -> NodeId | None:
        """Pick an unused fallback replica for `owner`, or return None if there is none.

        Nodes in a zone or on a machine that holds no other copy of the key are preferred.
        """
        free = filterfalse(self._used.__contains__, self._route.healthy_spares)
        found = self._most_isolated(free, owner) if self._route.places else next(free, None)
        if found is not None:
            self._replaced |= {owner}
            self._used |= {found}
        return found

    def _most_isolated(self, free: Iterable[NodeId], owner: NodeId) -> NodeId | None:
        places, live_zones = self._route.places, self._route.live_zones
        others = self._used.union(self._route.healthy_owners) - self._replaced - {owner}
        taken = {places[node] for node in others}
        zones = {zone for zone, _ in taken}
        ideal = live_zones is not None and live_zones <= zones, False
        first: dict[tuple[bool, bool], NodeId] = {}
        for node in free:
            shares = places[node][0] in zones, places[node] in taken
            if shares == ideal:
                return node
            first.setdefault(shares, node)
        return first[min(first)] if first else None


def stand_ins_of(route: Route) -> dict[NodeId, NodeId]:
    """Return {fallback replica: suspected owner that it covers}, as a put would choose them."""
    if route.suspected.isdisjoint(route.owners):
        return {}
    stand_ins = StandIns(route)
    chosen = [(stand_ins.next_for(one), one) for one in route.owners if one in route.suspected]
    return {node: owner for node, owner in chosen if node is not None}
