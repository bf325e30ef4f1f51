"""The initial assignment of slots to storage nodes in a new cluster.

For Q partitions with N copies, the nodes are laid out along a row of N * Q cells, grouped by zone
and machine. Each node covers one cell for each slot that it should own. Partition u is owned by the
nodes that cover the cells u, u + Q, u + 2Q and so on. For example, with N = 3 and three nodes in
each of the zones a, b and c:

    cells       0 ──────────────── Q ──────────────── 2Q ──────────────── 3Q
    nodes       [  a1  ][  a2  ][a3 ][ b1  ][  b2  ][ b3 ][  c1  ][  c2  ][ c3 ]
    partition       u                  u + Q               u + 2Q            → a1, b1, c1

A partition's cells are Q apart, and no node covers more than Q cells, so no node gets two copies of
a partition. The same holds for zones if there are at least N of them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from fractions import Fraction
from itertools import groupby, pairwise
from math import floor

Path = tuple[str, str, int]  # zone, machine, node
Row = tuple[int, ...]  # the owners of one partition; the first one mints


def shares(paths: Sequence[Path], weights: Sequence[Fraction], q: int, n: int) -> list[Fraction]:
    """Return how many slots each node should own, in proportion to its entry in `weights`.

    There are `q` partitions with `n` copies each. `paths` has the (zone, machine, node) of each
    node, sorted. The numbers are capped so that a partition's copies can be placed in different
    zones or, if there are too few zones, on different machines.
    """
    found = [Fraction(0)] * len(paths)

    def fill(members: list[int], total: Fraction, level: int) -> None:
        if level == len(paths[0]):
            found[members[0]] = total
            return
        groups = [list(group) for _, group in groupby(members, lambda m: paths[m][level])]
        lows, highs = [0] * len(groups), [0] * len(groups)
        for depth in range(level + 1, len(paths[0]) + 1):
            lows, highs = highs, [q * len({paths[m][:depth] for m in group}) for group in groups]
            if sum(highs) >= total:
                break
        heavy = [sum((weights[m] for m in group), Fraction(0)) for group in groups]
        for group, part in zip(groups, _water_fill(total, heavy, lows, highs), strict=True):
            fill(group, part, level + 1)

    fill(list(range(len(paths))), Fraction(n * q), 0)
    return found


def _water_fill(
    total: Fraction, weights: list[Fraction], lows: list[int], highs: list[int]
) -> list[Fraction]:
    def parts(rate: Fraction) -> list[Fraction]:
        bounded = zip(weights, lows, highs, strict=True)
        return [min(max(rate * w, Fraction(low)), Fraction(high)) for w, low, high in bounded]

    rates = sorted({b / w for bs in (lows, highs) for b, w in zip(bs, weights, strict=True)})
    at = bisect_left(rates, total, key=lambda rate: sum(parts(rate), Fraction(0)))
    above = sum(parts(rates[at]), Fraction(0))
    if above == total:
        return parts(rates[at])
    # Between two neighbouring rates no part reaches its limit, so linear interpolation is exact.
    slope = (above - sum(parts(rates[at - 1]), Fraction(0))) / (rates[at] - rates[at - 1])
    return parts(rates[at] - (above - total) / slope)


def initial_layout(paths: Sequence[Path], weights: Sequence[Fraction], q: int, n: int) -> list[Row]:
    """Return the `n` owners of each of the `q` partitions of a new cluster.

    Each owner is an index into `paths`, which has the (zone, machine, node) of each node, and into
    `weights`, which has the nodes' relative capacities.
    """
    arcs = list(_arcs(shares(paths, weights, q, n), q, n))
    due = [weight * q / sum(weights) for weight in weights]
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
    """Distribute groups of slots among nodes, so that node `m` gets about `due[m]` slots in total.

    Each entry of `arcs` describes one group, as (number of slots, nodes that may receive them). The
    result has one dict per group, which maps each node to the number of slots that it got.
    """
    # Assign greedily, and then shift slots along augmenting paths (A to B in one group, B to C in
    # another). In the end every member is within 1 of its target, if that is possible.
    dealt: list[dict[int, int]] = []
    excess = [-share for share in due]
    for units, candidates in arcs:
        receiver = min(candidates, key=lambda member: (excess[member], member))
        dealt.append({receiver: units})
        excess[receiver] += units
    while chain := _augmenting_path(arcs, dealt, excess):
        start, end = chain[0][0], chain[-1][2]
        half = max(1, floor((excess[start] - excess[end]) / 2))
        units = min(half, *(dealt[arc][giver] for giver, arc, _ in chain))
        for giver, arc, receiver in chain:
            dealt[arc][giver] -= units
            dealt[arc][receiver] = dealt[arc].get(receiver, 0) + units
        excess[start] -= units
        excess[end] += units
    return [{member: units for member, units in each.items() if units} for each in dealt]


def _augmenting_path(
    arcs: Sequence[tuple[int, Row]], dealt: list[dict[int, int]], excess: list[Fraction]
) -> list[tuple[int, int, int]]:
    least = min(excess)
    for start in sorted(range(len(excess)), key=lambda member: (-excess[member], member)):
        if excess[start] - least <= 1:
            break
        steps: dict[int, tuple[int, int, int]] = {}
        queue = [start]
        for giver in queue:
            for arc, (_, candidates) in enumerate(arcs):
                if dealt[arc].get(giver):
                    new = [m for m in candidates if m != start and m not in steps]
                    steps.update((receiver, (giver, arc, receiver)) for receiver in new)
                    queue += new
        end = min(queue, key=lambda member: (excess[member], member))
        if excess[start] - excess[end] > 1:
            chain = [steps[end]]
            while chain[0][0] != start:
                chain.insert(0, steps[chain[0][0]])
            return chain
    return []
