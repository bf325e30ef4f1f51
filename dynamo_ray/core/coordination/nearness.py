"""Ranks the nodes by their distance from a coordinator, which reads large values at the nearest.

Traffic between zones costs money, so zones decide, and ping times only order the other zones.
"""

from collections.abc import Callable, Collection
from math import inf

from dynamo_ray.core.membership.membership import MemberRecord

SAME_HOST, SAME_ZONE, OTHER_ZONE = 0, 1, 2


def node_ranks(
    nodes: Collection[MemberRecord], host: str, zone: str, distance_s: Callable[[bytes], float]
) -> dict[bytes, int]:
    """Return each node's rank for a coordinator on `host`. Equally near nodes have the same rank.

    `zone` is empty if the coordinator has none, as in a client. `distance_s` gives 0 if unknown.
    """
    own_zones = {zone} if zone else {node.zone for node in nodes if node.host == host}
    quickest_s: dict[str, float] = {}
    for node in nodes:
        quickest_s[node.zone] = min(quickest_s.get(node.zone, inf), distance_s(node.member) or inf)
    others = sorted(quickest_s.keys() - own_zones, key=lambda name: (quickest_s[name], name))

    def rank(node: MemberRecord) -> int:
        if node.zone in own_zones:
            return SAME_HOST if node.host == host else SAME_ZONE
        return OTHER_ZONE + others.index(node.zone)

    return {node.member: rank(node) for node in nodes}
