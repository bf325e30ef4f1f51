"""Divides the rate limit for partition transfers among the sending nodes.

All transfers from or to one machine share one limit. Senders need not coordinate, because each
computes its own share from the pending transfers in the membership view.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable

from dynamo_ray.core.membership.slots import Placement

GOLDEN_RATIO = 0x9E3779B1  # as a fraction of 2 ** 32


def in_sending_order(slots: Iterable[int]) -> list[int]:
    """Shuffle a node's outgoing partition transfers, so that all receivers progress evenly.

    `slots` are the ids of the partition copies to transfer. The shuffle is deterministic.
    """
    return sorted(slots, key=lambda slot: slot * GOLDEN_RATIO % 2**32)


def competing_sources(placement: Placement, me: bytes, unreachable: frozenset[bytes]) -> float:
    """Return how many nodes, including `me`, share the bandwidth for its partition transfers.

    Bandwidth is limited per machine. So senders are counted at `me`'s machine and at each machine
    that it sends to, and the highest count is returned. The count can be fractional, because a
    sender may divide its traffic among several machines. Transfers from or to unreachable nodes are
    ignored.
    """
    ring = placement.ring
    machines = {member.node: member.machine for member in ring.members}
    used_by = defaultdict[bytes, list[str]](list)
    for slot, request in placement.under_way.items():
        if ring.slots[slot] not in unreachable and request.target not in unreachable:
            used_by[ring.slots[slot]].append(machines[request.target])
    if me not in used_by:
        return 1.0
    sources = dict.fromkeys([machines[me], *used_by[me]], 0.0)
    for source, used in used_by.items():
        # A sender loads its own machine fully, and others by the share of transfers that they get.
        for machine, slots in {**Counter(used), machines[source]: len(used)}.items():
            if machine in sources:
                sources[machine] += slots / len(used)
    return max(sources.values())
