"""Rebalancing of an existing slot assignment after nodes join or leave.

Every move sends a partition over the network, so the algorithm moves few slots. A node's *share* is
the number of slots that it should own, given its weight. There are four steps:

    fill      give slots without an owner to nodes that are below their share
    spread    if a zone or machine has two copies of a partition and another has none, move one
    relieve   move slots from nodes above their share to nodes below it
    shift     if no single move helps, move slots along a chain (A gives to B, B gives to C)

With many nodes this takes tenths of a second, so do not call it while serving a request.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from fractions import Fraction

from dynamo_ray.core.membership.claim import Path, Row, distribute, shares

HOLE = -1  # marks a slot without an owner in a row
Move = tuple[list[int], int, int]  # row, copy, taker


def rebalance_slots(
    rows: Sequence[Row], paths: Sequence[Path], weights: Sequence[Fraction]
) -> list[Row]:
    """Reassign few slots so that each node owns a share in proportion to its weight.

    Each partition's copies are also spread over zones and machines. `rows` lists each partition's
    owners as node numbers, and the result has the same form. `paths[n]` is the (zone, machine,
    node) of node n, and `weights[n]` is its weight.
    """
    layout = _Layout(rows, paths, weights)
    for copy in range(len(rows[0])):
        layout.fill(copy)
    layout.spread()
    excess, at = layout.excess, layout.excess_at
    # Serve members that are at least one slot short first. Spread their new slots evenly over the
    # positions in a row, so that a new node does not become the first owner of all its partitions.
    for wanted in (
        lambda giver, taker, copy: excess[taker] <= -1 and at[copy][giver] > 0 > at[copy][taker],
        lambda giver, taker, copy: excess[taker] <= -1,
        lambda giver, taker, copy: excess[giver] >= 1,
    ):
        while layout.relieve(wanted):
            pass
    while layout.shift():
        pass
    return [tuple(row) for row in layout.rows]


class _Layout:
    def __init__(
        self, rows: Sequence[Row], paths: Sequence[Path], weights: Sequence[Fraction]
    ) -> None:
        self.rows = [list(row) for row in rows]
        self.copies = range(len(rows[0]))
        self.paths = paths
        due = shares(paths, weights, len(rows), len(self.copies))
        self.excess = [-share for share in due]
        self.excess_at = [[-share / len(self.copies) for share in due] for _ in self.copies]
        for row in rows:
            for copy, member in enumerate(row):
                self._count(member, copy, +1)

    def fill(self, copy: int) -> None:
        holes: dict[Row, list[list[int]]] = {}
        for row in self.rows:
            if row[copy] == HOLE:
                holes.setdefault(tuple(row), []).append(row)
        arcs = [(len(same), self._least_crowded(row, copy)) for row, same in holes.items()]
        dealt = distribute(arcs, [-excess for excess in self.excess])
        for same, takers in zip(holes.values(), dealt, strict=True):
            for taker, units in takers.items():
                for _ in range(units):
                    self._move(same.pop(), copy, taker)

    def spread(self) -> None:
        for row in self.rows:
            while True:
                crowds = [
                    (self._crowd(row, c, row[c]), self.excess[row[c]], c) for c in self.copies
                ]
                crowd, _, copy = max(crowds)
                free = self._least_crowded(row, copy)
                if crowd == 0 or not free or self._crowd(row, copy, free[0]) >= crowd:
                    break
                self._move(row, copy, min(free, key=lambda m: (self.excess[m], m)))

    def relieve(self, wanted: Callable[[int, int, int], bool]) -> bool:
        moved = False
        for copy in self.copies:
            for row in self.rows:
                if self.excess[giver := row[copy]] > 0:
                    crowd = self._crowd(row, copy, giver)
                    for taker in self._receivers(giver):
                        if taker not in row and wanted(giver, taker, copy):
                            if self._crowd(row, copy, taker) <= crowd:
                                self._move(row, copy, taker)
                                moved = True
                                break
        return moved

    def shift(self) -> bool:
        """Even out the nodes' slot counts by one chain of moves. Return False if no chain helps."""
        held: list[list[tuple[list[int], int]]] = [[] for _ in self.paths]
        for row in self.rows:
            for copy, member in enumerate(row):
                held[member].append((row, copy))
        for start in sorted(range(len(held)), key=lambda m: (-self.excess[m], m)):
            chains = self._chains(start, held)
            end = min(chains, key=lambda m: (self.excess[m], m))
            most, least = self.excess[start], self.excess[end]
            if most > 0 > least and (most >= 1 or least <= -1) and most - least > 1:
                for row, copy, taker in chains[end]:
                    self._move(row, copy, taker)
                return True
        return False

    def _chains(
        self, start: int, held: Sequence[Sequence[tuple[list[int], int]]]
    ) -> dict[int, list[Move]]:
        chains: dict[int, list[Move]] = {start: []}
        queue = [start]
        for giver in queue:
            for row, copy in held[giver]:
                new = [m for m in range(len(held)) if m not in chains and m not in row]
                if new:
                    most = self._crowd(row, copy, giver)
                    for taker in new:
                        if self._crowd(row, copy, taker) <= most:
                            chains[taker] = [*chains[giver], (row, copy, taker)]
                            queue.append(taker)
        return chains

    def _receivers(self, giver: int) -> list[int]:
        most = min(self.excess[giver] - 1, Fraction(0))
        able = [(lack, member) for member, lack in enumerate(self.excess) if lack < most]
        return [member for _, member in sorted(able)]

    def _move(self, row: list[int], copy: int, taker: int) -> None:
        self._count(row[copy], copy, -1)
        self._count(taker, copy, +1)
        row[copy] = taker

    def _count(self, member: int, copy: int, change: int) -> None:
        if member != HOLE:
            self.excess[member] += change
            self.excess_at[copy][member] += change

    def _least_crowded(self, row: Sequence[int], copy: int) -> Row:
        free = [member for member in range(len(self.paths)) if member not in row]
        crowds = [self._crowd(row, copy, member) for member in free]
        return tuple(m for m, crowd in zip(free, crowds, strict=True) if crowd == min(crowds))

    def _crowd(self, row: Sequence[int], copy: int, member: int) -> int:
        # 2 if `member` shares a machine with another owner in `row`, 1 if only a zone, else 0.
        others = [self.paths[m] for c, m in enumerate(row) if c != copy and m != HOLE]
        zone, machine, _ = self.paths[member]
        if any(other[:2] == (zone, machine) for other in others):
            return 2
        return int(any(other[0] == zone for other in others))
