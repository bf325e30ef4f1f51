"""The initial assignment of slots (replicas of partitions) to storage nodes in a new cluster.

For Q partitions with N copies, the nodes are laid out along a row of N * Q cells, grouped by zone
and machine. Each node covers one cell for each slot that it should own. Partition u is owned by the
nodes that cover the cells u, u + Q, u + 2Q and so on. For example, with N = 3 and three nodes in
each of the zones a, b and c:

    cells       0 ──────────────── Q ──────────────── 2Q ──────────────── 3Q
    nodes       [  a1  ][  a2  ][a3 ][ b1  ][  b2  ][ b3 ][  c1  ][  c2  ][ c3 ]
    partition       u                  u + Q               u + 2Q            → a1, b1, c1

A partition's cells are Q apart, and no node covers more than Q cells, so no node gets two copies of
a partition. The same holds for zones if there are at least N of them.

Every member computes this layout from the cluster config, so the result must never change between
releases, not even in how ties are broken.
"""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterator, Sequence
from fractions import Fraction
from itertools import groupby, pairwise
from math import floor, lcm

Path = tuple[str, str, int]  # zone, machine, node
Row = tuple[int, ...]  # the owners of one partition; the first one mints


def shares(paths: Sequence[Path], weights: Sequence[Fraction], q: int, n: int) -> list[Fraction]:
    """Return how many partition replicas each node should own, in proportion to `weights`.

    There are `q` partitions with `n` copies each. `paths` has the (zone, machine, node) of each
    node, sorted. The numbers are capped so that a partition's copies can be placed in different
    zones or, if there are too few zones, on different machines.
    """
    found = [Fraction(0)] * len(paths)
    whole, _ = as_integers(weights)

    def fill(members: list[int], total: Fraction, level: int) -> None:
        if len(members) == 1 or level == len(paths[0]):
            found[members[0]] = total
            return
        groups = [list(group) for _, group in groupby(members, lambda m: paths[m][level])]
        lows, highs = [0] * len(groups), [0] * len(groups)
        for depth in range(level + 1, len(paths[0]) + 1):
            lows, highs = highs, [q * len({paths[m][:depth] for m in group}) for group in groups]
            if sum(highs) >= total:
                break
        heavy = [sum(whole[m] for m in group) for group in groups]
        for group, part in zip(groups, _water_fill(total, heavy, lows, highs), strict=True):
            fill(group, part, level + 1)

    fill(list(range(len(paths))), Fraction(n * q), 0)
    return found


def as_integers(numbers: Sequence[Fraction]) -> tuple[list[int], int]:
    """Return the numerators of `numbers` over their common denominator, and that denominator."""
    unit = lcm(*{number.denominator for number in numbers})
    return [number.numerator * (unit // number.denominator) for number in numbers], unit


def _water_fill(
    total: Fraction, weights: list[int], lows: list[int], highs: list[int]
) -> list[Fraction]:
    groups = list(zip(weights, lows, highs, strict=True))
    kinds = Counter(groups)

    def part(rate: Fraction, weight: int, low: int, high: int) -> Fraction:
        return min(max(rate * weight, Fraction(low)), Fraction(high))

    def filled(rate: Fraction) -> Fraction:
        return sum((count * part(rate, *kind) for kind, count in kinds.items()), Fraction(0))

    rates = sorted({Fraction(limit, weight) for weight, *limits in kinds for limit in limits})
    at = bisect_left(rates, total, key=filled)
    rate, above = rates[at], filled(rates[at])
    if above != total:
        # Between two neighbouring rates no part reaches its limit, so interpolation is exact.
        rate -= (above - total) * (rate - rates[at - 1]) / (above - filled(rates[at - 1]))
    parts = {kind: part(rate, *kind) for kind in kinds}
    return [parts[group] for group in groups]


def initial_layout(paths: Sequence[Path], weights: Sequence[Fraction], q: int, n: int) -> list[Row]:
    """Return the `n` owners of each of the `q` partitions of a new cluster.

    Each owner is an index into `paths`, which has the (zone, machine, node) of each node, and into
    `weights`, which has the nodes' relative capacities.
    """
    arcs = list(_arcs(shares(paths, weights, q, n), q, n))
    rate = q / sum(weights, Fraction(0))
    due = [weight * rate for weight in weights]
    blocks = []
    for arc, ((_, row), lengths) in enumerate(zip(arcs, distribute(arcs, due), strict=True)):
        for first, length in lengths.items():
            at = row.index(first)
            blocks.append((first, arc, row[at:] + row[:at], length))
    return [row for _, _, row, length in sorted(blocks) for _ in range(length)]


def _arcs(widths: list[Fraction], q: int, n: int) -> Iterator[tuple[int, Row]]:
    ends, end = [], Fraction(0)
    for width in widths:
        end += width
        ends.append(floor(end))
    for start, stop in pairwise(sorted({end % q for end in ends} | {0, q})):
        cells = (start + copy * q for copy in range(n))
        yield stop - start, tuple(bisect_left(ends, cell + 1) for cell in cells)


def distribute(arcs: Sequence[tuple[int, Row]], due: Sequence[Fraction]) -> list[dict[int, int]]:
    """Distribute groups of slots (partition replicas), so that node `m` gets about `due[m]`.

    Each entry of `arcs` describes one group, as (number of slots, nodes that may receive them). The
    result has one dict per group, which maps each node to the number of slots that it got.
    """
    # Assign greedily, and then shift slots along augmenting paths (A to B in one group, B to C in
    # another). In the end every member is within 1 of its target, if that is possible.
    flow = _Flow(arcs, due)
    flow.balance()
    return [{member: units for member, units in each.items() if units} for each in flow.dealt]


class _Flow:
    """A flow network that spreads partition replicas over the nodes allowed to own them."""

    def __init__(self, arcs: Sequence[tuple[int, Row]], due: Sequence[Fraction]) -> None:
        self._arcs = arcs
        self._excess, self._unit = as_integers([-share for share in due])
        self._arcs_of: list[list[int]] = [[] for _ in due]
        self.dealt: list[dict[int, int]] = []
        for arc, (units, candidates) in enumerate(arcs):
            target = min(candidates, key=self._rank)
            self.dealt.append({target: units})
            self._excess[target] += units * self._unit
            self._arcs_of[target].append(arc)
        self._edges = [self._edges_of(member) for member in range(len(due))]

    def balance(self) -> None:
        """Even out the nodes' loads by moving replicas along augmenting paths."""
        ranks = sorted(map(self._rank, range(len(self._excess))))
        settled: list[int | None] = [None] * len(ranks)
        while ranks and ranks[-1][0] - ranks[0][0] > self._unit:
            most, start = ranks[bisect_left(ranks, (ranks[-1][0], 0))]
            parents = settled.copy()
            reached = self._search(start, ranks[0][1], parents)
            least, end = next(rank for rank in ranks if parents[rank[1]] is not None)
            is_useful = most - least > self._unit
            for member in (start, end) if is_useful else reached:
                del ranks[bisect_left(ranks, self._rank(member))]
            if is_useful:
                self._augment(start, end, parents)
                insort(ranks, self._rank(start))
                insort(ranks, self._rank(end))
            else:
                # No path leaves these nodes, and no later start is full enough to give to them.
                for member in reached:
                    settled[member] = member

    def _rank(self, member: int) -> tuple[int, int]:
        return self._excess[member], member

    def _edges_of(self, source: int) -> dict[int, int]:
        """Return the possible replica moves from `source`, as {target node: index in `_arcs`}."""
        edges: dict[int, int] = {}
        for arc in self._arcs_of[source]:
            for target in self._arcs[arc][1]:
                if target != source and target not in edges:
                    edges[target] = arc
        return edges

    def _search(self, start: int, goal: int, parents: list[int | None]) -> list[int]:
        """Search breadth-first for `goal`. Return the nodes reached, and set their `parents`."""
        parents[start], queue, edges = start, [start], self._edges
        for source in queue:
            if source == goal:
                break
            for target in edges[source]:
                if parents[target] is None:
                    parents[target] = source
                    queue.append(target)
        return queue

    def _augment(self, start: int, end: int, parents: list[int | None]) -> None:
        path, target = [], end
        while target != start:
            source = parents[target]
            assert source is not None
            path.append((source, self._edges[source][target], target))
            target = source
        half = max(1, (self._excess[start] - self._excess[end]) // (2 * self._unit))
        units = min(half, *[self.dealt[arc][source] for source, arc, _ in path])
        changed = set()
        for source, arc, target in reversed(path):
            dealt = self.dealt[arc]
            dealt[source] -= units
            dealt[target] = dealt.get(target, 0) + units
            if not dealt[source]:
                self._arcs_of[source].remove(arc)
                changed.add(source)
            if dealt[target] == units:
                insort(self._arcs_of[target], arc)
                changed.add(target)
        for member in changed:
            self._edges[member] = self._edges_of(member)
        self._excess[start] -= units * self._unit
        self._excess[end] += units * self._unit
