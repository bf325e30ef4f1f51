"""Key-aware routing: a client sends each key to a coordinator on a machine that stores the key.

Each coordinator then talks to only a few nodes, so its batches stay large as the cluster grows. Any
coordinator can serve any key, so an outdated routing table only slows requests down.
"""

from collections.abc import Sequence

from dynamo_ray.core.membership.membership import MemberRecord
from dynamo_ray.core.membership.ring import NodeId, Ring


def routing_table(ring: Ring, coordinators: Sequence[MemberRecord]) -> list[str]:
    """Return, for each partition, the name of the coordinator to send its keys to.

    Prefers a coordinator on a replica's machine, trying the replicas in preference list order.
    """
    beside = _beside(ring, coordinators)
    anywhere = [one.name for one in coordinators]
    by_route = [
        next((beside[owner] for owner in owners if owner in beside), anywhere)
        for owners in ring.route_owners
    ]
    turns = list(range(len(by_route)))
    table = []
    for route in ring.route_keys_of(range(ring.partitions)):
        names = by_route[route]
        table.append(names[turns[route] % len(names)])
        turns[route] += 1
    return table


def _beside(ring: Ring, coordinators: Sequence[MemberRecord]) -> dict[NodeId, list[str]]:
    """Divide each machine's coordinators among its nodes. Return {node: coordinator names}."""
    names: dict[str, list[str]] = {}
    for record in coordinators:
        names.setdefault(record.machine, []).append(record.name)
    nodes: dict[str, list[NodeId]] = {}
    for member in ring.members:
        if member.machine in names:
            nodes.setdefault(member.machine, []).append(member.node)
    return {
        node: names[machine][turn % len(names[machine]) :: len(there)]
        for machine, there in nodes.items()
        for turn, node in enumerate(there)
    }
