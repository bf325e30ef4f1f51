"""Planning of membership changes: which slots (partition replicas) would move (Dynamo §4.8).

A plan is a pure function of the ring and the requested change. It moves as few slots as balance and
zones allow. A replacement node gets exactly the slots of the node that it replaces.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from dynamo_ray.core.membership.ring import Member, NodeId, Ring, reclaim
from dynamo_ray.core.membership.slots import Placement


class PlanError(ValueError):
    """Raised when the requested membership change is impossible."""


class Move(NamedTuple):
    partition: int
    copy: int
    source: NodeId
    target: NodeId


@dataclass(frozen=True)
class Plan:
    """A planned membership change: the ring before it and the ring after it."""

    before: Ring
    after: Ring
    dead: frozenset[NodeId]

    @cached_property
    def moves(self) -> tuple[Move, ...]:
        slots = zip(self.before.slots, self.after.slots, strict=True)
        return tuple(
            Move(at // self.before.copies, at % self.before.copies, source, target)
            for at, (source, target) in enumerate(slots)
            if source != target
        )

    @property
    def targets(self) -> dict[int, NodeId]:
        return {m.partition * self.before.copies + m.copy: m.target for m in self.moves}

    def copies(self) -> Mapping[NodeId, tuple[int, int]]:
        """Map each node to a pair: how many replicas it owns before and after the change."""
        before, after = Counter(self.before.slots), Counter(self.after.slots)
        nodes = dict.fromkeys(m.node for ring in (self.before, self.after) for m in ring.members)
        return {node: (before[node], after[node]) for node in nodes}

    def under_replicated(self, up: Collection[NodeId], least: int) -> tuple[int, ...]:
        living = set(up) - self.dead
        partitions = dict.fromkeys(move.partition for move in self.moves)
        return tuple(
            partition
            for partition in partitions
            if len(living.intersection(self.before.owners(partition))) < least
        )


def plan(
    ring: Ring,
    add: Sequence[Member] = (),
    remove: Collection[str] = (),
    replaced: Mapping[str, Member] | None = None,
    changed: Sequence[Member] = (),
) -> Plan:
    """Return the plan for adding, removing or replacing nodes, or for changing their weights.

    `add` lists new nodes, `remove` lists the names of nodes to remove, and `replaced` maps node
    names to their replacements. To change weights, pass all nodes with their new weights as
    `changed`. Raises PlanError if the change is impossible.
    """
    replaced = replaced or {}
    leaving, coming = [*remove, *replaced], [*add, *replaced.values()]
    _check_names(ring, leaving, [member.name for member in coming])
    by_name = {member.name: member for member in ring.members}
    exchanged = {by_name[old].node: new.node for old, new in replaced.items()}
    members = tuple(replaced.get(member.name, member) for member in ring.members)
    staying = [member for member in members if member.name not in remove]
    slots = tuple(exchanged.get(node, node) for node in ring.slots)
    after = replace(ring, members=members, slots=slots)
    try:
        if changed:
            after = reclaim(after, changed)
        if add or remove:
            after = reclaim(after, [*staying, *add])
    except ValueError as error:
        raise PlanError(str(error)) from error
    return Plan(ring, after, frozenset(exchanged))


def plan_rebalance(ring: Ring) -> Plan:
    try:
        after = reclaim(ring, ring.members)
    except ValueError:
        after = ring  # too few nodes have a positive weight, so nothing can move
    return Plan(ring, after, frozenset())


def rebalance_moves(placement: Placement) -> dict[int, NodeId]:
    """Return the moves that would balance the ring, as {index in `Ring.slots`: new owner}.

    The result is empty while other moves are in progress, because those will change the ring.
    """
    return {} if placement.under_way else plan_rebalance(placement.ring).targets


def _check_names(ring: Ring, leaving: Sequence[str], coming: Sequence[str]) -> None:
    names = {member.name for member in ring.members}
    for name in leaving:
        if name not in names:
            raise PlanError(f"there is no node {name!r}; choose from {', '.join(sorted(names))}")
    for name in coming:
        if name in names:
            raise PlanError(f"node {name!r} already exists; choose another name for the new node")
    for name, count in Counter([*leaving, *coming]).items():
        if count > 1:
            raise PlanError(f"node {name!r} is listed {count} times; list each node only once")
