"""Raises a cluster's version numbers before a restore (core/exact/version_floors.py)."""

import asyncio

from dynamo_ray.admin.clock import Clock
from dynamo_ray.admin.node_connections import NodeConnections
from dynamo_ray.admin.restore_source import Source
from dynamo_ray.core.exact.version_floors import FLOOR_STEP, VERSIONS_PER_MS, restored_floor
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.messages.paxos import FloorRaised, RaiseFloor

PAUSES_S = (0.0, 0.1, 0.4, 1.5)


async def raise_floors(nodes: NodeConnections, source: Source, clock: Clock) -> list[str]:
    """Make later writes of exact keys exceed every version of the backup's cluster.

    Returns the names of the nodes that have not confirmed this.
    """
    highest = source.highest_version
    request = RaiseFloor(restored_floor(highest, source.backup.origin.created_ms, clock()))
    # The floor is rounded up. Once its time has passed, any later restore gets a higher one.
    await asyncio.sleep(2 * FLOOR_STEP / VERSIONS_PER_MS / 1000)
    missed: list[str] = []
    for pause_s in PAUSES_S:
        await asyncio.sleep(pause_s)
        ring = nodes.ring
        names = {member.node: member.name for member in ring.members}
        await nodes.reach(list(names))
        replies = await asyncio.gather(*(nodes.ask_owner(x, ring.epoch, request) for x in names))
        answers = dict(zip(names, replies, strict=True))
        missed = [names[node] for node, one in answers.items() if not isinstance(one, FloorRaised)]
        busy = [node for node, one in answers.items() if isinstance(one, Refused)]
        if not busy:
            break
        await nodes.learn(busy)
    return sorted(missed)
