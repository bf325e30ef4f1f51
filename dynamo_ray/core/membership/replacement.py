"""Chooses the machine for a replacement node, keeping replicas spread over zones and machines."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.ring import Member, Ring


class Spread(NamedTuple):
    """The numbers of different zones and machines that hold a partition's copies."""

    zones: int
    machines: int


def possible_spread(members: Iterable[Member], copies: int) -> Spread:
    """Return how many zones and machines a partition's replicas can span with these members."""
    zones, machines = _spread([member for member in members if member.weight > 0])
    return Spread(min(zones, copies), min(machines, copies))


def crowded_by(ring: Ring, old: Member, new: Member) -> int:
    """Count the partitions that would span fewer zones or machines if `new` replaced `old`."""
    members = {member.node: member for member in ring.members}
    count = 0
    for owners, partitions in Counter(map(ring.owners, range(ring.partitions))).items():
        if old.node in owners:
            others = [members[node] for node in owners if node != old.node]
            before, after = _spread([*others, old]), _spread([*others, new])
            if after.zones < before.zones or after.machines < before.machines:
                count += partitions
    return count


def machine_for_replacement(
    ring: Ring, old: Member, machines: Sequence[Machine], by_cores: bool = False
) -> Machine:
    """Return the best of `machines` for the node that replaces `old`."""
    others = [member for member in ring.members if member.node != old.node]
    load = Counter(member.machine for member in others)

    def cost(machine: Machine) -> tuple[float, ...]:
        new = replace(old, zone=machine.zone, machine=machine.name)
        spread = possible_spread([*others, new], ring.copies)
        # The criteria are in order of priority. Spreading the replicas widely matters most.
        return (
            -spread.zones,
            -spread.machines,
            machine.name != old.machine,
            machine.zone != old.zone,
            crowded_by(ring, old, new) > 0,  # crowding would force further replica moves
            load[machine.name] / (machine.cores if by_cores else 1),
        )

    return min(machines, key=cost)


def _spread(members: Sequence[Member]) -> Spread:
    return Spread(len({one.zone for one in members}), len({one.place for one in members}))
