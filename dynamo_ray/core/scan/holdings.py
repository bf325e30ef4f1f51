"""Decides which nodes besides its owners a scan must read a partition from.

Each node says once which partitions it holds. A copy moves only to an owner, or to a node that
becomes one. So while a partition's slots stay where they are, no earlier write can move to a node
that held nothing of it. See the rule whole-scans in docs/internals/invariants.md.
"""

from collections.abc import Iterable, Mapping

from dynamo_ray.core.membership.slots import Placement


class Holdings:
    """The partitions that nodes have named, after the scan had learnt `placement`."""

    def __init__(self, placement: Placement, to_ask: Iterable[bytes]) -> None:
        self._placement = placement
        self._held: dict[bytes, frozenset[int]] = {}
        self.unanswered = list(to_ask)

    def add(self, held: Mapping[bytes, Iterable[int]]) -> None:
        """Take answers, which may come at any time after `placement`."""
        self._held |= {node: frozenset(partitions) for node, partitions in held.items()}
        self.unanswered = [node for node in self.unanswered if node not in held]

    def covers(self, placement: Placement, partition: int) -> bool:
        """Return whether the answers still hold for `partition`, or the nodes must answer anew."""
        return _slots_of(placement, partition) == _slots_of(self._placement, partition)

    def to_read(self, nodes: Iterable[bytes], partition: int) -> list[bytes]:
        """Return those of `nodes` that hold something of `partition`, or have not answered."""
        return [node for node in nodes if node not in self._held or partition in self._held[node]]


def nodes_to_ask(placement: Placement) -> list[bytes]:
    """Return the nodes that may hold something."""
    return [node for node in placement.view.nodes() if node not in placement.empty]


def _slots_of(placement: Placement, partition: int) -> object:
    # The generations tell if a slot has moved away and back.
    ring = placement.ring
    slots = range(partition * ring.copies, (partition + 1) * ring.copies)
    return ring.owners(partition), [placement.view.slots.get(slot) for slot in slots]
