"""Adds nodes to a running cluster, and waits until they have their slots."""

import os

from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.plan import rebalance_moves
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.server.node.server import NodeServer, open_node
from tests.support.loopback import HOST, Loopback, until

# Long timeouts, so that a slow node on a busy machine is not suspected and requests do not fail.
SETTINGS = Settings(partitions=32, times=Times(repair_s=2.0, suspect_s=2.0, timeout_s=5.0))


async def join(cluster: Loopback, name: str) -> NodeServer:
    """Start a new node with the given name and let it join the cluster."""
    known = next(iter(cluster.nodes.values())).view
    return await start(cluster, Member(os.urandom(8), name), known)


async def start(cluster: Loopback, member: Member, known: View) -> NodeServer:
    """Start a node that is not in the cluster config, with `known` as its initial view."""
    folder = str(cluster.folder / member.name)
    args = cluster.deployed, cluster.secrets, member, folder, HOST, known
    server = await open_node(*args, first_start=False)
    cluster.nodes[member.name] = server
    return server


async def balanced(cluster: Loopback, timeout_s: float = 30.0) -> None:
    """Request transfers until the ring is balanced and all members have the same epoch."""

    def is_balanced() -> bool:
        members = [*cluster.nodes.values(), *cluster.coordinators.values()]
        one = next(iter(cluster.nodes.values())).placement
        moves = rebalance_moves(one)
        if moves:
            view = one.with_transfer_requests(moves.items(), os.urandom(8))
            next(iter(cluster.nodes.values())).learn(view)
        epochs = {member.ring.epoch for member in members}
        return not moves and not one.under_way and len(epochs) == 1

    await until(is_balanced, timeout_s)
