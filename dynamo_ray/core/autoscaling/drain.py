"""Chooses new nodes for the replicas on machines that Ray is about to shut down (draining).

Used when a full rebalance would give replicas to nodes that are down or about to be replaced.
"""

from collections.abc import Iterable

from dynamo_ray.core.autoscaling.checks import Observation
from dynamo_ray.core.autoscaling.journal import Ending
from dynamo_ray.core.membership.ring import NodeId


def drain_moves(
    seen: Observation, slots: Iterable[int], ending: Ending | None
) -> dict[int, NodeId]:
    """Choose new nodes for partition replicas whose machines are about to shut down.

    `slots` are the ids of those replicas. Returns {replica id: new node}. Each chosen node is up,
    and its machine has no other copy of the partition. Partitions with fewer than W live copies
    are skipped.
    """
    ring, w = seen.placement.ring, seen.placement.config.settings.w
    replacements = {ending.node: ending.replacement} if ending else {}
    candidates = [one for one in seen.staying if one.node not in replacements]
    load, targets = seen.slots.copy(), dict[int, NodeId]()
    for slot in slots:
        partition = slot // ring.copies
        if sum(seen.is_serving(seen.members[one]) for one in ring.owners(partition)) < w:
            continue
        row = range(partition * ring.copies, (partition + 1) * ring.copies)
        nodes = {targets.get(at, ring.slots[at]) for at in row if at != slot}
        # An owner's pending replacement (`ending`) will also get a copy, so avoid its machine too.
        nodes |= {replacements[one] for one in nodes if replacements.get(one) in seen.members}
        machines = {seen.members[one].machine for one in nodes}
        zones = {seen.members[one].zone for one in nodes}
        apart = (one for one in candidates if one.machine not in machines)
        if costs := [(one.zone in zones, load[one.node] / one.weight, one.node) for one in apart]:
            targets[slot] = min(costs)[-1]
            load[targets[slot]] += 1
    return targets
