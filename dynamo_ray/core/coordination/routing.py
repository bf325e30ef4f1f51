"""Routes: the nodes that should get a partition's requests now (Dynamo §4.3, §4.6).

A route is an immutable snapshot of one member's view. Its `owners` are the first N nodes of the
preference list, reachable or not. Its `candidates` are the remaining nodes, from which stand-ins
are chosen. `suspected` are the nodes that the member considers unreachable; all others are healthy.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import field
from itertools import filterfalse

from dynamo_ray.core.membership.candidates import Place
from dynamo_ray.core.membership.ring import NodeId, Ring
from dynamo_ray.core.values import value


@value
class Route:
    """A partition's preference list: its owners, then the candidates for stand-ins."""

    owners: tuple[NodeId, ...]
    candidates: Iterable[NodeId]
    suspected: frozenset[NodeId] = frozenset()
    places: Mapping[NodeId, Place] = field(default_factory=dict, compare=False, repr=False)
    live_zones: frozenset[str] | None = field(default=None, compare=False, repr=False)
    """The zones with a healthy node. If known, they shorten the search for a stand-in."""
    full: frozenset[NodeId] = frozenset()
    """The nodes that take no hinted copies beyond W."""

    @property
    def healthy_owners(self) -> tuple[NodeId, ...]:
        if not self.suspected:
            return self.owners
        return tuple(filterfalse(self.suspected.__contains__, self.owners))

    @property
    def healthy_candidates(self) -> Iterator[NodeId]:
        return filterfalse(self.suspected.__contains__, self.candidates)


def routes(
    ring: Ring, suspected: frozenset[NodeId] = frozenset(), full: frozenset[NodeId] = frozenset()
) -> tuple[Route, ...]:
    """Return all routes of `ring`, indexed by `ring.route_key(partition)`."""
    live_zones = frozenset(member.zone for member in ring.members if member.node not in suspected)
    return tuple(
        Route(owners, ring.candidates(owners), suspected, ring.places, live_zones, full)
        for owners in ring.route_owners
    )


def minters(
    route: Route, strict: bool = False, slow: frozenset[NodeId] = frozenset()
) -> Iterator[NodeId]:
    """Yield the nodes that may assign a put's version, in the order in which to try them.

    First come the healthy owners, with those in `slow` last; then stand-ins, unless the put is
    `strict`; then the suspected owners.
    """
    healthy = route.healthy_owners
    yield from sorted(healthy, key=slow.__contains__) if slow else healthy
    if not strict:
        yield from route.healthy_candidates
    yield from (node for node in route.owners if node not in healthy)


class StandIns:
    """Chooses the stand-ins of one request, each at most once."""

    __slots__ = ("_replaced", "_route", "_used")

    def __init__(self, route: Route) -> None:
        self._route = route
        self._used: frozenset[NodeId] = frozenset()  # the stand-ins so far
        self._replaced: frozenset[NodeId] = frozenset()  # the owners that have got one

    def use(self, node: NodeId) -> None:
        self._used |= {node}

    def next_for(self, owner: NodeId, without: frozenset[NodeId] = frozenset()) -> NodeId | None:
        """Pick an unused stand-in for `owner` that is not in `without`, or return None.

        Nodes in a zone or on a machine that holds no other copy of the key are preferred.
        """
        free = filterfalse((self._used | without).__contains__, self._route.healthy_candidates)
        found = self._most_isolated(free, owner) if self._route.places else next(free, None)
        if found is not None:
            self._replaced |= {owner}
            self._used |= {found}
        return found

    def _most_isolated(self, free: Iterable[NodeId], owner: NodeId) -> NodeId | None:
        """Return the first of `free` in a new zone, else on a new machine, else the first."""
        places = self._route.places
        live_zones = self._route.live_zones
        others = self._used.union(self._route.healthy_owners) - self._replaced - {owner}
        taken = {places[node] for node in others}
        zones = {zone for zone, _ in taken}
        must_share_zone = live_zones is not None and live_zones <= zones
        in_used_zone: NodeId | None = None
        on_used_machine: NodeId | None = None
        for node in free:
            zone, _ = places[node]
            if places[node] in taken:
                on_used_machine = on_used_machine or node
            elif zone in zones and not must_share_zone:
                in_used_zone = in_used_zone or node
            else:
                return node
        return in_used_zone or on_used_machine


def stand_ins_of(route: Route) -> dict[NodeId, NodeId]:
    """Return {stand-in: suspected owner that it covers}, as a put would choose them."""
    if route.suspected.isdisjoint(route.owners):
        return {}
    stand_ins = StandIns(route)
    chosen = [
        (stand_ins.next_for(owner, route.full), owner)
        for owner in route.owners
        if owner in route.suspected
    ]
    return {node: owner for node, owner in chosen if node is not None}
