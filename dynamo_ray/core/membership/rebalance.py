"""Reassigns slots (replicas of partitions) to balance the ring after nodes join or leave.

Every move sends a partition over the network, so the algorithm moves few slots. A node's *share* is
the number of slots that it should own, given its weight. There are four steps:

    fill      give slots without an owner to nodes that are below their share
    spread    if a zone or machine has two copies of a partition and another has none, move one
    relieve   move slots from nodes above their share to nodes below it
    shift     if no single move helps, move slots along a chain (A gives to B, B gives to C)

Two preferences decide which slot to move, but never cause a move. Nodes that already share
partitions are kept together, because requests are batched by owner list. And a node's new slots are
spread evenly over the positions in those lists, because the first owner has more work.

With many nodes this takes tenths of a second, so do not call it while serving a request.
"""

from collections.abc import Iterator, Sequence
from fractions import Fraction
from itertools import islice

from dynamo_ray.core.membership.claim import Path, Row
from dynamo_ray.core.membership.layout import HOLE as HOLE
from dynamo_ray.core.membership.layout import Layout, nodes_in, partners_in, with_owner

# A step compares about this many candidates in all, but at least MIN_CANDIDATES for each choice.
CANDIDATES = 60_000
MIN_CANDIDATES = 16
Move = tuple[int, int, int]  # partition, copy, taker
Candidate = tuple[int, Row]  # a source, and its partners in some of its slots


def rebalance_slots(
    rows: Sequence[Row], paths: Sequence[Path], weights: Sequence[Fraction]
) -> list[Row]:
    """Give each node partition replicas in proportion to its weight, avoiding needless moves.

    Each partition's copies are also spread over zones and machines. `rows` lists each partition's
    owners as node numbers, and the result has the same form. `paths[n]` is the (zone, machine,
    node) of node n, and `weights[n]` is its weight.
    """
    layout = Layout(rows, paths, weights)
    _fill(layout)
    while _vacate_crowded(layout):
        _fill(layout)
    # The least surplus of a source and deficit of a taker. One of them must be a whole slot off its
    # share, and it takes fewer moves if both are.
    limits = (layout.unit, layout.unit), (1, layout.unit), (layout.unit, 1)
    for surplus, deficit in limits:
        while _shift(layout, surplus, deficit, may_add_moves=False):
            pass
        _Relief(layout, layout.nodes, surplus, deficit).run()
    while any(_shift(layout, *limit, may_add_moves=True) for limit in limits):
        pass
    for partition in range(len(rows)):
        for copy in layout.copies:
            _even_first_owners(layout, partition, copy)
    return list(map(_keep_positions, rows, layout.rows, strict=False))


def _fill(layout: Layout) -> None:
    for deficit in (layout.unit, 1):
        _Relief(layout, [HOLE], 1, deficit).run()
    while layout.held[HOLE]:
        partners, ((row, copy), *_) = next(iter(layout.held[HOLE].items()))
        taker = min(nodes_in(layout.takers(partners)), key=layout.excess.__getitem__)
        layout.move(layout.partitions[row][0], copy, taker)


def _vacate_crowded(layout: Layout) -> bool:
    """Unassign one replica of each partition that spans too few zones or machines.

    Return whether any replica is now unassigned.
    """
    for row, partitions in list(layout.partitions.items()):
        machines = [layout.paths[node][:2] for node in row]
        crowded = [c for c in layout.copies if not layout.takers(partners_in(row, c)) >> row[c] & 1]
        for partition in partitions.copy() if crowded else ():
            *_, copy = max((machines.count(machines[c]), layout.excess[row[c]], c) for c in crowded)
            layout.move(partition, copy, HOLE)
    return bool(layout.held[HOLE])


def _even_first_owners(layout: Layout, partition: int, copy: int) -> None:
    """Swap a planned replica move for another, if that evens out the primaries per node.

    The planned move is that of replica number `copy` of `partition`. The same two nodes transfer a
    replica of another partition instead: a primary in place of a non-primary, or the reverse.
    """
    row, firsts = layout.rows[partition], layout.excess_at[0]
    source, taker = layout.before[partition][copy], row[copy]
    gap = firsts[source] - firsts[taker] if copy else firsts[taker] - firsts[source]
    if gap < 3 * layout.unit or source == HOLE:  # a smaller gap is not worth a new owner list
        return
    if not layout.takers(partners_in(row, copy)) >> source & 1:
        return
    others = [
        (_scatter(layout, taker, source, partners), other, at)
        for partners, slots in layout.held[source].items()
        for other, at in slots
        if (at == 0) != (copy == 0) and layout.takers(partners) >> taker & 1
    ]
    if others:
        _, other, at = min(others)
        layout.move(layout.partitions[other][0], at, taker)
        layout.move(partition, copy, source)


def _scatter(layout: Layout, taker: int, source: int, partners: Row) -> int:
    """Score how much moving a replica from node `source` to `taker` would fragment replica sets.

    `partners` are the partition's other owners. The score is low (good) if they already share many
    partitions with `taker` and few with `source`.
    """
    # Requests batch better if there are few distinct preference lists. So a move is cheap if the
    # other owners (`partners`) share many partitions with `taker` and few with `source`.
    old, new = layout.shared[source], layout.shared[taker]
    return sum([old[node] - new.get(node, 0) for node in partners])


def _keep_positions(before: Row, after: Row) -> Row:
    """Return the new owners `after`, ordered so that owners in `before` keep their positions."""
    new = (node for node in after if node not in before)
    return tuple(node if node in after else next(new) for node in before)


class _Relief:
    """Moves replicas directly from nodes that own too many to nodes that own too few.

    Sources are at least `surplus` above their fair share, and targets at least `deficit` below.
    """

    def __init__(self, layout: Layout, sources: Sequence[int], surplus: int, deficit: int) -> None:
        self._layout, self._surplus, self._deficit = layout, surplus, deficit
        # The last ones are tried first: those whose partitions have begun to split up.
        ordered = sorted(sources, key=lambda node: len(layout.held[node]))
        self._sources = {node: None for node in ordered if layout.excess[node] >= surplus}
        self._takers = [node for node in layout.nodes if layout.excess[node] <= -deficit]
        moves = -sum(layout.excess[node] // layout.unit for node in self._takers)
        self._sample = max(MIN_CANDIDATES, CANDIDATES // (2 * moves + 1))

    def run(self) -> None:
        # The takers take turns, so that nodes that join together can take the same partitions.
        takers = sorted(self._takers, key=self._layout.excess.__getitem__)
        while takers and self._sources:
            takers = [taker for taker in takers if self._take(taker)]

    def _take(self, taker: int) -> bool:
        """Move replicas to the underloaded node `taker`. Return whether it should take more."""
        layout = self._layout
        found = {*islice(self._near(taker), self._sample), *islice(self._any(taker), self._sample)}
        if not found:
            return False
        source, partners = min(found, key=lambda candidate: self._cost(taker, *candidate))
        for partner in partners:
            if partner in self._sources:
                self._sources[partner] = self._sources.pop(partner)
        least_uneven = self._best_slot(taker, source, partners)[0]
        while source in self._sources and partners in layout.held[source]:
            uneven, _, _, row, copy = self._best_slot(taker, source, partners)
            if uneven > least_uneven:
                break
            layout.move(layout.partitions[row][0], copy, taker)
            if layout.excess[source] < self._surplus:
                del self._sources[source]
            if layout.excess[taker] > -self._deficit:
                return False
        return True

    def _near(self, taker: int) -> Iterator[Candidate]:
        """Yield replicas that could move to node `taker`, as (current owner, other owners).

        Searches only the partitions of the nodes that share the most partitions with `taker`.
        """
        layout, shared = self._layout, self._layout.shared[taker]
        for partner in sorted(shared, key=shared.__getitem__, reverse=True)[: len(layout.copies)]:
            for source in reversed(layout.shared[partner]):
                if source in self._sources:
                    yield from (one for one in self._from(source, taker) if partner in one[1])

    def _any(self, taker: int) -> Iterator[Candidate]:
        for source in reversed(self._sources):
            yield from self._from(source, taker)

    def _from(self, source: int, taker: int) -> Iterator[Candidate]:
        layout = self._layout
        if layout.takers_from(source) >> taker & 1:
            for partners in reversed(layout.held[source]):
                if layout.takers(partners) >> taker & 1:
                    yield source, partners

    def _cost(self, taker: int, source: int, partners: Row) -> tuple[object, ...]:
        layout = self._layout
        uneven, _, skew, row, copy = self._best_slot(taker, source, partners)
        scatter = _scatter(layout, taker, source, partners)
        return uneven, scatter, skew, -layout.excess[source], row, copy

    def _best_slot(self, taker: int, source: int, partners: Row) -> tuple[int, bool, int, Row, int]:
        layout, slots = self._layout, []
        owes_firsts = layout.excess_at[0][source] - layout.excess[source] >= layout.unit
        for row, copy in layout.held[source][partners]:
            at = layout.excess_at[copy]
            uneven = (at[source] <= 0 or (copy > 0 and owes_firsts)) + (at[taker] >= 0)
            is_new = with_owner(row, copy, taker) not in layout.partitions
            slots.append((uneven, is_new, at[taker] - at[source], row, copy))
        return min(slots)


def _shift(layout: Layout, surplus: int, deficit: int, may_add_moves: bool) -> bool:
    """Move replicas along a chain (A to B, B to C) from an overloaded to an underloaded node.

    Return False if there is no such chain. Replicas that are already planned to move are tried
    first, as redirecting them adds no transfer. Others are tried only if `may_add_moves`.
    """
    chains: dict[int, list[Move]] = {n: [] for n in layout.nodes if layout.excess[n] >= surplus}
    goals = sum(1 << node for node in layout.nodes if layout.excess[node] <= -deficit)
    unseen = sum(1 << node for node in layout.nodes if node not in chains)
    free, costly = list(chains), list(chains)
    while goals and (free or (costly and may_add_moves)):
        only_moved = bool(free)
        source = (free or costly).pop(0)
        for partners, slots in layout.held[source].items():
            takers = layout.takers(partners) & unseen
            if takers and (slot := _next_slot(layout, slots, chains[source], only_moved)):
                if takers & goals:
                    end = min(nodes_in(takers & goals), key=layout.excess.__getitem__)
                    for move in (*chains[source], (*slot, end)):
                        layout.move(*move)
                    return True
                unseen ^= takers
                for taker in nodes_in(takers):
                    chains[taker] = [*chains[source], (*slot, taker)]
                    free.append(taker)
                    costly.append(taker)
    return False


def _next_slot(
    layout: Layout, slots: list[tuple[Row, int]], chain: list[Move], only_moved: bool
) -> tuple[int, int] | None:
    """Return the first movable replica among `slots`, as (partition, replica index), or None.

    `chain` is the sequence of moves being built, which may touch each partition only once.
    With `only_moved`, only replicas that the rebalancing plan already moves are considered.
    """
    # Two moves in one partition could each be allowed, and yet put two copies into one zone.
    used = {partition for partition, _, _ in chain}
    for row, copy in slots:
        for partition in layout.partitions[row]:
            if partition not in used and not (only_moved and row[copy] in layout.before[partition]):
                return partition, copy
    return None
