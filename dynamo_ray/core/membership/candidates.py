"""Orders the candidates for stand-ins, which follow a partition's owners in its preference list.

Nodes are taken clockwise by id, starting at the first owner. Zones take turns, as do the machines
within a zone. This order spreads a failed node's partitions over different stand-ins. It does not
change when other partitions move. Nodes are yielded lazily, because a request needs only a few.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import merge

Place = tuple[str, str]  # zone, machine
# The number of earlier nodes in the list on the same machine, whether the walk has wrapped around
# the circle of ids, and the node.
_Ranked = tuple[int, bool, bytes]


class CandidateOrder:
    """The nodes of a ring, indexed for walks along its preference lists."""

    def __init__(self, places: Mapping[bytes, Place]) -> None:
        self._places = places
        self._zones: dict[str, list[bytes]] = {}
        for node in sorted(places):
            self._zones.setdefault(places[node][0], []).append(node)

    def after(self, owners: Sequence[bytes]) -> Iterator[bytes]:
        """Yield all nodes except `owners`, in order of preference."""
        taken = [self._places[owner][0] for owner in owners]
        walks = [enumerate(self._walk(zone, owners), taken.count(zone)) for zone in self._zones]
        return (node for _, (_, _, node) in merge(*walks))

    def _walk(self, zone: str, owners: Sequence[bytes]) -> Iterator[_Ranked]:
        nodes, first = self._zones[zone], owners[0]
        taken = [self._places[owner] for owner in owners]
        met: dict[Place, int] = {}
        later = []
        start = bisect_left(nodes, first)
        for at in range(start - len(nodes), start):
            node = nodes[at]
            if node in owners:
                continue
            place = self._places[node]
            earlier = met.get(place) or taken.count(place)
            met[place] = earlier + 1
            if earlier:
                later.append((earlier, node < first, node))
            else:
                yield 0, node < first, node
        yield from sorted(later)


@dataclass(slots=True, eq=False)
class Candidates:
    """The nodes that may stand in for these `owners`, lazily listed in order of preference."""

    _order: CandidateOrder
    _owners: Sequence[bytes]

    def __iter__(self) -> Iterator[bytes]:
        return self._order.after(self._owners)
