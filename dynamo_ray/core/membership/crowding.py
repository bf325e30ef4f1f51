"""Finds the partitions whose copies are spread less widely than the cluster allows.

The planner (claim.py, rebalance.py) puts a partition's N copies in N zones and on N machines, or in
all there are. Only nodes with a weight above 0 count, because it gives the others no slots.
"""

from __future__ import annotations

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
