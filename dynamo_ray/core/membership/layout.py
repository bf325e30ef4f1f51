"""The assignment of partition replicas to nodes, as a data structure for planning a rebalance.

Nodes are numbered, and node sets are bitmasks. `partners` always means a partition's other owners.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from fractions import Fraction
from functools import reduce
from operator import or_

from dynamo_ray.core.membership.claim import Path, Row, as_integers, shares

HOLE = -1  # marks a slot without an owner in a row


def nodes_in(bits: int) -> Iterator[int]:
    while bits:
        lowest = bits & -bits
        yield lowest.bit_length() - 1
        bits ^= lowest


def partners_in(row: Row, copy: int) -> Row:
    return tuple(sorted([node for node in row if node != row[copy] and node != HOLE]))


def with_owner(row: Row, copy: int, node: int) -> Row:
    return (*row[:copy], node, *row[copy + 1 :])


class Layout:
    """A mutable assignment of partition replicas to numbered nodes, used to plan a rebalance.

    In the lists indexed by node, an extra last entry stands for the unassigned replicas.
    """

    def __init__(
        self, rows: Sequence[Row], paths: Sequence[Path], weights: Sequence[Fraction]
    ) -> None:
        self.before, self.rows, self.paths = rows, list(rows), paths
        self.nodes, self.copies = range(len(paths)), range(len(rows[0]))
        due, unit = as_integers(shares(paths, weights, len(rows), len(self.copies)))
        due.append(0)
        self.unit = unit * len(self.copies)
        """The amount by which one replica counts in `excess` and `excess_at`."""
        self.excess = [-share * len(self.copies) for share in due]
        """The replicas that each node owns beyond its fair share, multiplied by `unit`."""
        self.excess_at = [[-share for share in due] for _ in self.copies]
        """Each node's `excess`, counted separately for each position in the owner lists."""
        self.partitions: dict[Row, list[int]] = {}
        """The partitions that have each list of owners."""
        self.held: list[dict[Row, list[tuple[Row, int]]]] = [{} for _ in due]
        """Each node's replicas as (owner list, position), grouped by the other owners."""
        self.shared: list[dict[int, int]] = [{} for _ in due]
        """The number of partitions that each pair of nodes has in common."""
        self._takers: dict[Row, int] = {}
        self._takers_from: dict[int, int] = {}
        self._neighbours = [_neighbours(paths, depth) for depth in (1, 2)]
        self._neighbours.append([1 << node for node in self.nodes])
        for partition, row in enumerate(rows):
            self._add(partition, row)
        for row, count in Counter(rows).items():
            self._count(row, count)

    def takers(self, partners: Row) -> int:
        """Return a bitmask of the nodes that may co-own a partition with the nodes `partners`.

        These are the nodes outside the partners' zones. If there are none, the rule is relaxed,
        first to nodes on other machines and then to any other nodes.
        """
        found = self._takers.get(partners, 0)
        if not found:
            for neighbours in self._neighbours:
                near = reduce(or_, [neighbours[node] for node in partners], 0)
                if found := (1 << len(self.nodes)) - 1 - near:
                    break
            self._takers[partners] = found
        return found

    def takers_from(self, source: int) -> int:
        """Return a bit set of the nodes that may take over some replica from the node `source`."""
        if source not in self._takers_from:
            self._takers_from[source] = reduce(or_, map(self.takers, self.held[source]), 0)
        return self._takers_from[source]

    def move(self, partition: int, copy: int, taker: int) -> None:
        old = self.rows[partition]
        new = self.rows[partition] = with_owner(old, copy, taker)
        self._remove(partition, old)
        self._count(old, -1)
        self._add(partition, new)
        self._count(new, +1)

    def _add(self, partition: int, row: Row) -> None:
        if row not in self.partitions:
            self.partitions[row] = []
            for copy, node in enumerate(row):
                self.held[node].setdefault(partners_in(row, copy), []).append((row, copy))
                self._takers_from.pop(node, None)
        self.partitions[row].append(partition)

    def _remove(self, partition: int, row: Row) -> None:
        self.partitions[row].remove(partition)
        if not self.partitions[row]:
            del self.partitions[row]
            for copy, node in enumerate(row):
                held, partners = self.held[node], partners_in(row, copy)
                held[partners].remove((row, copy))
                if not held[partners]:
                    del held[partners]
                    self._takers_from.pop(node, None)

    def _count(self, row: Row, change: int) -> None:
        for copy, node in enumerate(row):
            self.excess[node] += change * self.unit
            self.excess_at[copy][node] += change * self.unit
            shared = self.shared[node]
            for other in row:
                if other != node:
                    shared[other] = shared.get(other, 0) + change
                    if not shared[other]:
                        del shared[other]


def _neighbours(paths: Sequence[Path], depth: int) -> list[int]:
    """Return for each node a bit set of the nodes in its zone (`depth` 1) or on its machine (2)."""
    places = defaultdict[object, int](int)
    for node, path in enumerate(paths):
        places[path[:depth]] |= 1 << node
    return [places[path[:depth]] for path in paths]
