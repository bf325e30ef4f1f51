"""The ring, which maps each key to the nodes that own it (Dynamo §4.2, §6.2).

The circle of 128-bit MD5 values is divided into Q equal partitions (the paper's strategy 3). Each
partition has N owners, which span as many zones and machines as possible. Within that constraint,
each node gets partition replicas (*slots*) in proportion to its weight.

    key ──partition_of──► partition ──Ring.preference──► its N owners, then candidates for stand-ins

A ring is immutable. `claim` makes a cluster's first ring, and `reclaim` one for changed members.
"""

# Partitions with the same owners share a preference list, whose index is their *route key*.
# Requests batch their keys by route key, so a new ring is laid out with few distinct owner lists.
# In a new ring, the role of first owner is also shared out by weight. After a membership change,
# `reclaim` restores the spread and the slot counts with few moves, and adds few owner lists.

import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from functools import cached_property, lru_cache
from math import isfinite
from typing import NamedTuple

from dynamo_ray.core.hashing import blake2b
from dynamo_ray.core.membership.candidates import CandidateOrder, Candidates
from dynamo_ray.core.membership.claim import Path, initial_layout
from dynamo_ray.core.membership.rebalance import HOLE, rebalance_slots

try:  # Python's built-in MD5 takes half as long as OpenSSL's for a key. Not every build has it.
    from _md5 import md5  # type: ignore[import-not-found]  # private, so without a stub
except ImportError:  # pragma: no cover
    from hashlib import md5

NodeId = bytes
NODE_ID_BYTES = 8
CIRCLE = 1 << 8 * NODE_ID_BYTES


def partition_of(key: bytes, partitions: int) -> int:
    digest: bytes = md5(key, usedforsecurity=False).digest()
    if 256 % partitions:  # otherwise the first byte alone determines the result
        return int.from_bytes(digest, "big") * partitions >> 128
    return digest[0] * partitions >> 8


def partitions_of(keys: Sequence[bytes], partitions: int) -> list[int]:
    if partitions == 256:
        return [md5(key, usedforsecurity=False).digest()[0] for key in keys]
    return [partition_of(key, partitions) for key in keys]


@dataclass(frozen=True, slots=True)
class Member:
    """A storage node, with the attributes that decide which slots (partition replicas) it gets.

    A node gets slots in proportion to its `weight`. The copies of a partition are spread over
    different values of `zone` and `machine`. `node` is the node's id, and `name` is for display.
    """

    # All nodes without a zone count as one zone, and likewise for machines within a zone. A node
    # with weight 0 gives up its slots, and is then no stand-in either.

    node: NodeId
    name: str
    zone: str = ""
    weight: float = 1
    machine: str = ""

    def __post_init__(self) -> None:
        if len(self.node) != NODE_ID_BYTES:
            raise ValueError(
                f"the id of node {self.name} must be {NODE_ID_BYTES} bytes long, got"
                f" {len(self.node)}; if the file CLUSTER.json was edited, undo the edit"
            )
        if not (isfinite(self.weight) and self.weight >= 0):
            raise ValueError(
                f"a weight must be finite and not negative, but node {self.name} has {self.weight};"
                " use a number such as 1, the default"
            )

    @property
    def place(self) -> tuple[str, str]:
        return self.zone, self.machine


def by_name(member: Member) -> tuple[str, int, str]:
    """Return a sort key for display: n10 comes after n9."""
    stem = member.name.rstrip("0123456789")
    return stem, int(member.name[len(stem) :] or 0), member.name


@dataclass(frozen=True)
class Ring:
    """The storage nodes of the cluster (`members`) and the owners of each partition.

    `slots[partition * copies + i]` is the partition's i-th owner. Raises ValueError if an owner is
    not in `members`, or if a partition has the same owner twice.
    """

    partitions: int
    copies: int
    members: tuple[Member, ...]
    slots: tuple[NodeId, ...] = field(repr=False)

    def __post_init__(self) -> None:
        if self.partitions < 1 or self.copies < 1:
            raise ValueError(
                "internal error: a ring needs at least 1 partition and 1 copy, got"
                f" {self.partitions} partitions and {self.copies} copies"
            )
        in_order = tuple(sorted(self.members, key=lambda member: member.node))
        object.__setattr__(self, "members", in_order)
        self._check_members()
        self._check_slots()

    def __hash__(self) -> int:
        return hash(self.epoch)

    def owners(self, partition: int) -> tuple[NodeId, ...]:
        """Return the partition's N owners, in the order of its preference list."""
        return self._owners[partition]

    def preference(self, partition: int) -> tuple[NodeId, ...]:
        """Return the partition's preference list: all nodes, beginning with its owners."""
        owners = self._owners[partition]
        return *owners, *self.candidates(owners), *sorted(self.drained)

    def candidates(self, owners: Sequence[NodeId]) -> Candidates:
        """Return the nodes that may stand in for these `owners`, in order of preference."""
        return Candidates(self._candidate_order, owners)

    def route_key(self, partition: int) -> int:
        """Return the number that all partitions with the same list of owners share."""
        return self._route_keys[partition]

    def epoch_of(self, partition: int) -> bytes:
        """Return the partition's epoch: an 8-byte digest of its owners and their order."""
        return self.route_epochs[self._route_keys[partition]]

    @cached_property
    def epochs(self) -> tuple[bytes, ...]:
        return tuple(map(self.route_epochs.__getitem__, self._route_keys))

    def route_keys_of(self, partitions: Sequence[int]) -> list[int]:
        keys = self._route_keys
        return [keys[partition] for partition in partitions]

    @cached_property
    def places(self) -> Mapping[NodeId, tuple[str, str]]:
        """The (zone, machine) of each node, or an empty mapping if all nodes are on one machine."""
        places = {member.node: member.place for member in self.members}
        return places if len(set(places.values())) > 1 else {}

    @cached_property
    def drained(self) -> frozenset[NodeId]:
        """The nodes that have no weight and no slot."""
        weightless = frozenset(member.node for member in self.members if not member.weight)
        return weightless and weightless.difference(self.slots)

    @cached_property
    def route_owners(self) -> tuple[tuple[NodeId, ...], ...]:
        """The distinct lists of owners in the ring, indexed by `route_key(partition)`."""
        return tuple(dict.fromkeys(self._owners))

    def slots_of(self, node: NodeId) -> list[int]:
        """Return the indexes in `slots` of the partition replicas that `node` owns, ascending."""
        if node not in self._slots_of:
            self._slots_of[node] = [at for at, owner in enumerate(self.slots) if owner == node]
        return self._slots_of[node].copy()

    @cached_property
    def _slots_of(self) -> dict[NodeId, list[int]]:
        return {}

    @cached_property
    def epoch(self) -> bytes:
        """An 8-byte digest of the whole ring: its members, their attributes and all owners."""
        digest = blake2b(digest_size=8, person=b"dynamo_ray.ring")
        digest.update(struct.pack(">III", self.partitions, self.copies, len(self.members)))
        for member in self.members:
            digest.update(struct.pack(">8sd", member.node, member.weight))
            for text in member.place:
                digest.update(struct.pack(">I", len(text.encode())) + text.encode())
        digest.update(b"".join(self.slots))
        return digest.digest()

    @cached_property
    def _owners(self) -> tuple[tuple[NodeId, ...], ...]:
        shared: dict[tuple[NodeId, ...], tuple[NodeId, ...]] = {}
        rows = list(rows_of(self.slots, self.copies))
        return tuple(map(shared.setdefault, rows, rows, strict=False))

    @cached_property
    def route_epochs(self) -> tuple[bytes, ...]:
        return tuple(
            blake2b(b"".join(owners), digest_size=8, person=b"dynamo_ray.route").digest()
            for owners in self.route_owners
        )

    @cached_property
    def _route_keys(self) -> tuple[int, ...]:
        keys = {owners: key for key, owners in enumerate(self.route_owners)}
        return tuple(map(keys.__getitem__, self._owners))

    @cached_property
    def _candidate_order(self) -> CandidateOrder:
        in_use = (member for member in self.members if member.node not in self.drained)
        return CandidateOrder({member.node: member.place for member in in_use})

    def _check_members(self) -> None:
        if len({member.node for member in self.members}) != len(self.members):
            names = ", ".join(member.name for member in self.members)
            raise ValueError(
                f"internal error: two of the ring's nodes ({names}) have the same node id"
            )

    def _check_slots(self) -> None:
        if len(self.slots) != self.partitions * self.copies:
            due = self.partitions * self.copies
            raise ValueError(
                f"internal error: a ring of {self.partitions} partitions with {self.copies} copies"
                f" each has the wrong size: expected {due} slot owners, got {len(self.slots)}"
            )
        owning = set[NodeId]().union(*self.route_owners)
        if strangers := owning.difference(member.node for member in self.members):
            ids = ", ".join(sorted(node.hex() for node in strangers))
            raise ValueError(
                f"internal error: the ring assigns slots to nodes that it does not contain: {ids}"
            )
        for owners in self.route_owners:
            if len(set(owners)) != self.copies:
                partition = self._owners.index(owners)
                raise ValueError(
                    f"internal error: in the ring, partition {partition} has the same owner twice;"
                    f" its {self.copies} owners must be different nodes"
                )


def rows_of(slots: Sequence[NodeId], copies: int) -> Iterable[tuple[NodeId, ...]]:
    """Split the flat list of all replicas' owners into one tuple of owners per partition."""
    return zip(*(slots[copy::copies] for copy in range(copies)), strict=True)


def claim(members: Iterable[Member], partitions: int = 256, copies: int = 3) -> Ring:
    """Return the ring of a new cluster. Raises ValueError if there are fewer nodes than copies."""
    return _first_ring(tuple(members), partitions, copies)


@lru_cache(maxsize=8)  # every call of `placed` needs the cluster config's ring, which takes long
def _first_ring(members: tuple[Member, ...], partitions: int, copies: int) -> Ring:
    nodes, paths, weights = _claimants(members, copies)
    rows = initial_layout(paths, weights, partitions, copies)
    return Ring(partitions, copies, members, tuple(nodes[i] for row in rows for i in row))


def reclaim(ring: Ring, members: Iterable[Member]) -> Ring:
    """Return a balanced ring of `members`, in which few slots of `ring` change their owner."""
    all_members = tuple(members)
    nodes, paths, weights = _claimants(all_members, ring.copies)
    index = {node: i for i, node in enumerate(nodes)}
    held = [tuple(index.get(node, HOLE) for node in owners) for owners in ring._owners]
    slots = tuple(nodes[i] for row in rebalance_slots(held, paths, weights) for i in row)
    return Ring(ring.partitions, ring.copies, all_members, slots)


class _Claimant(NamedTuple):
    path: Path
    weight: Fraction
    node: NodeId


def _claimants(
    members: tuple[Member, ...], copies: int
) -> tuple[list[NodeId], list[Path], list[Fraction]]:
    """Return the ids, locations and weights of the members whose weight is above 0.

    A location is (zone, machine, position on the circle of node ids). The three lists are parallel
    and sorted by location. Raises ValueError if there are fewer such members than `copies`.
    """
    able = [member for member in members if member.weight > 0]
    if len(able) < copies:
        raise ValueError(
            f"{copies} copies need {copies} nodes with a weight above 0, got only {len(able)};"
            " add nodes or raise their weights"
        )
    zones = sorted({member.zone for member in able})
    rows = []
    # Rotate the positions differently for each zone. Otherwise a partition's owners would be
    # neighbours on the circle, and one node would stand in for all partitions of a failed node.
    for member in able:
        angle = zones.index(member.zone) * CIRCLE // len(zones)
        turned = (int.from_bytes(member.node, "big") - angle) % CIRCLE
        rows.append(_Claimant((*member.place, turned), Fraction(member.weight), member.node))
    rows.sort()
    return [row.node for row in rows], [row.path for row in rows], [row.weight for row in rows]
