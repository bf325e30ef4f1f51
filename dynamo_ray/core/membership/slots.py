"""Computes the current ring from the cluster config and a membership view.

It starts with the initial ring, applies the moves of slots (partition replicas), and gives each
replaced node's slots to its replacement. Members with the same view compute the same ring.

Merging views that have diverged can leave a partition with the same owner twice, or a slot whose
owner was removed. Every member resolves such conflicts in the same way.

Slot number `partition * N + i` is the partition's i-th copy. Its entry in the view names an owner
and a generation, and the higher generation wins a merge. A transfer request counts only while the
slot has the request's generation, so each of these new entries ends it:

    (g, A) ──A has transferred the slot to B──► (g + 1, B)     transfer/source.py
           ──A cancels the request────────────► (g + 1, A)     `cancellations`
           ──A has left, and C inherits───────► (G, C)         `inherited`

G is the next multiple of GENERATION_JUMP, so it beats any transfer that A may have published.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.drained import Phase, phase_in
from dynamo_ray.core.membership.membership import (
    GENERATION_JUMP,
    Slot,
    TransferRequest,
    View,
    merge_views,
)
from dynamo_ray.core.membership.ring import Member, NodeId, Ring, rows_of

NO_OWNER = b""


@dataclass(frozen=True)
class Placement:
    """A membership view and the ring computed from it. `founded` is the cluster's initial ring.

    The ring names N different members for each partition, even where the view does not. So a slot's
    owner in the ring may differ from its published owner: see `inherited` and `unclaimed`.
    """

    config: ClusterConfig
    view: View
    founded: Ring = field(repr=False)
    ring: Ring = field(repr=False)

    def learn(self, view: View) -> Placement:
        """Return a placement with `view` merged in, or `self` if `view` has nothing new."""
        # Gossip delivers each entry several times.
        merged = self.view if self.view.includes(view) else merge_views(self.view, view)
        if merged is self.view:
            return self
        before = self.view
        if merged.records is before.records and merged.removals is before.removals:
            members = self.ring.members
        else:
            members = _members_of(self.config, merged)
        has_same_owners = (merged.slots, merged.removals) == (before.slots, before.removals)
        if has_same_owners and members == self.ring.members:
            return replace(self, view=merged)
        ring = _ring_of(self.founded, members, merged)
        assert len(ring.slots) == len(self.ring.slots)
        return replace(self, view=merged, ring=self.ring if ring == self.ring else ring)

    def owned(self, node: NodeId) -> frozenset[int]:
        """Return the partitions of which `node` holds a slot."""
        copies = self.ring.copies
        return frozenset(slot // copies for slot in self.ring.slots_of(node))

    @cached_property
    def under_way(self) -> Mapping[int, TransferRequest]:
        """The current transfer requests that can be carried out, by slot."""
        return self._under_way(sorted(self.view.transfer_requests))

    @cached_property
    def unused(self) -> frozenset[NodeId]:
        """The drained nodes to which no slot is to move."""
        drained = self.ring.drained
        return drained and drained.difference(one.target for one in self.under_way.values())

    @cached_property
    def empty(self) -> frozenset[NodeId]:
        """The unused nodes that have published that they hold nothing (tombstones/emptying.py)."""
        if not self.unused:
            return frozenset()
        records = self.view.nodes()
        return frozenset(one for one in self.unused if phase_in(records.get(one)) is Phase.EMPTY)

    def _under_way(self, slots: Iterable[int]) -> dict[int, TransferRequest]:
        return {
            slot: request
            for slot, request in self._current_requests(slots)
            if request.target in self._members
            and request.target not in self.ring.owners(slot // self.ring.copies)
        }

    def requested(self, node: NodeId) -> dict[int, TransferRequest]:
        """Return the requests of `under_way` whose source is `node`."""
        return self._under_way(self.ring.slots_of(node))

    def cancellations(self, node: NodeId) -> dict[int, Slot]:
        """Return the ownership entries that `node` must gossip to cancel its impossible transfers.

        A transfer is impossible if its target already owns the partition or has left the cluster.
        Each entry supersedes the transfer request, and keeps `node` as the owner.
        """
        # A target that has promised to take a slot accepts no other slot of the partition until
        # the generation changes, so the new entry also releases that target.
        return {
            slot: Slot(request.generation + 1, node)
            for slot, request in self._current_requests(self.ring.slots_of(node))
            if node == self._published_owner(slot) and self._is_impossible(slot, request)
        }

    def inherited(self, node: NodeId) -> dict[int, Slot]:
        """Return the ownership entries of the replicas that `node` took from departed nodes."""
        if not self.view.removals:
            return {}
        found: dict[int, Slot] = {}
        for slot in self.ring.slots_of(node):
            published = self.view.slots.get(slot)
            owner = self._published_owner(slot)
            if node != owner and not self._is_unknown(owner):
                jumps = self.view.generation(slot) // GENERATION_JUMP + 1
                found[slot] = Slot(jumps * GENERATION_JUMP, node)
                assert found[slot].generation > self.view.generation(slot), "generations grow"
            elif published is not None and published.is_inherited:
                found[slot] = published
        return found

    def unclaimed(self, node: NodeId) -> frozenset[int]:
        """Return the partitions that `node` owns only provisionally, in place of an unknown node.

        Gossip may name a replica's new owner before it delivers that owner's membership record.
        Until the record arrives, the ring assigns the replica to a known node.
        """
        return frozenset(
            slot // self.ring.copies
            for slot in self.ring.slots_of(node)
            if slot in self.view.slots and self._is_unknown(self.view.slots[slot].owner)
        )

    def is_requested(self, partition: int, node: NodeId) -> bool:
        """Return whether a request that has not ended moves a slot of `partition` to `node`."""
        copies = self.ring.copies
        for slot in range(partition * copies, (partition + 1) * copies):
            request = self.view.transfer_requests.get(slot)
            if request is not None and request.target == node:
                return request.generation >= self.view.generation(slot)
        return False

    def with_transfer_requests(self, moves: Iterable[tuple[int, NodeId]], stamp: bytes) -> View:
        """Return the view with a request for each pair of a slot and its target in `moves`."""
        transfer_requests = {
            slot: TransferRequest(self.view.generation(slot), stamp, node) for slot, node in moves
        }
        return merge_views(self.view, View(transfer_requests=transfer_requests))

    def _current_requests(self, slots: Iterable[int]) -> Iterable[tuple[int, TransferRequest]]:
        for slot in filter(self.view.transfer_requests.__contains__, slots):
            request = self.view.transfer_requests[slot]
            if slot < len(self.ring.slots) and request.generation == self.view.generation(slot):
                yield slot, request

    def _is_impossible(self, slot: int, request: TransferRequest) -> bool:
        owners = self.ring.owners(slot // self.ring.copies)
        return request.target in owners or request.target in self.view.removals

    @cached_property
    def _members(self) -> frozenset[NodeId]:
        return frozenset(member.node for member in self.ring.members)

    def _is_unknown(self, node: NodeId) -> bool:
        return node not in self._members and node not in self.view.removals

    def _published_owner(self, slot: int) -> NodeId:
        published = self.view.slots.get(slot)
        return published.owner if published is not None else self.founded.slots[slot]


def placed(config: ClusterConfig, view: View) -> Placement:
    founded = config.ring()
    return Placement(config, view, founded, _ring_of(founded, _members_of(config, view), view))


def _members_of(config: ClusterConfig, view: View) -> tuple[Member, ...]:
    """Return the nodes that have not left, or all nodes if fewer than N would remain."""
    members = {member.node: member for member in config.members}
    for node, record in view.nodes().items():
        members[node] = Member(node, record.name, record.zone, record.weight, record.machine)
    present = members.keys() - view.removals.keys()
    nodes = present if len(present) >= config.settings.n else members
    return tuple(members[node] for node in sorted(nodes))


def _ring_of(founded: Ring, members: tuple[Member, ...], view: View) -> Ring:
    slots = list(founded.slots)
    for slot, published in view.slots.items():
        if slot < len(slots):
            slots[slot] = published.owner
    present = {member.node: member for member in members}
    owners = _with_replacements(slots, present, view.removals)
    _reassign(owners, slots, founded.copies, sorted(present))
    return Ring(founded.partitions, founded.copies, members, tuple(owners))


def _with_replacements(
    slots: list[NodeId], present: Mapping[NodeId, Member], removals: Mapping[NodeId, NodeId]
) -> list[NodeId]:
    """Exchange replaced nodes for their replacements, and removed or unknown ones for NO_OWNER."""
    replacements: dict[NodeId, NodeId] = {}
    for node in set(slots):
        replacement = node
        met = {node}  # a replacement may have been replaced too, even in a circle
        while replacement not in present and removals.get(replacement, replacement) not in met:
            replacement = removals[replacement]
            met.add(replacement)
        replacements[node] = replacement if replacement in present else NO_OWNER
    return list(map(replacements.__getitem__, slots))


def _reassign(
    owners: list[NodeId], published: list[NodeId], copies: int, nodes: list[NodeId]
) -> None:
    """Give a new owner to each slot that has none, or whose owner is in the partition twice.

    The slot goes to the next of the sorted `nodes` after its published owner that does not own the
    partition yet.
    """
    rows = set(rows_of(owners, copies))  # a row holds the owners of one partition
    invalid = {row for row in rows if NO_OWNER in row or len(set(row)) < copies}
    if not invalid:
        return
    for first in range(0, len(owners), copies):
        row = tuple(owners[first : first + copies])
        if row not in invalid:
            continue
        taken: set[NodeId] = set()
        for slot, owner in enumerate(row, first):
            if owner == NO_OWNER or owner in taken:
                around = [node for node in nodes if node > published[slot]] + nodes
                owner = next(node for node in around if node not in taken and node not in row)
                owners[slot] = owner
            taken.add(owner)
