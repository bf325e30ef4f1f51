"""Finds the partitions whose replicas needlessly share a zone or a machine.

A partition's N replicas should span N zones and N machines, or as many as exist (claim.py,
rebalance.py). Nodes with weight 0 are not counted, because they are assigned no replicas.
"""

from functools import lru_cache
from typing import NamedTuple

from dynamo_ray.core.membership.replacement import possible_spread
from dynamo_ray.core.membership.ring import Ring


class Crowding(NamedTuple):
    """The partitions that needlessly have two replicas on one `machine` or in one `zone`."""

    machine: tuple[int, ...]
    zone: tuple[int, ...]


@lru_cache(maxsize=1)  # a monitor asks about the same ring every second
def crowding(ring: Ring) -> Crowding:
    place_of = {member.node: member.place for member in ring.members}
    zones, machines = possible_spread(ring.members, ring.copies)
    by_machine, by_zone = [], []
    for partition in range(ring.partitions):
        places = {place_of[owner] for owner in ring.owners(partition)}
        if len(places) < machines:
            by_machine.append(partition)
        elif len({zone for zone, _ in places}) < zones:
            by_zone.append(partition)
    return Crowding(tuple(by_machine), tuple(by_zone))
