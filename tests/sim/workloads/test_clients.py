"""Scripted scenarios with real clients on a simulated cluster."""

import asyncio

import pytest

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.virtual.world import World
from dynamo_ray.sim.workloads.clients import Worker


def connected(cluster: SimCluster, name: str, is_embedded: bool = False) -> Worker:
    """Return a simulated client program that is connected to the cluster."""
    worker = Worker(cluster, name)
    worker.is_embedded = is_embedded
    cluster.world.call(worker.process, worker.connect())
    return worker


@pytest.mark.extended
def test_embedded_coordinator_finishes_every_operation_when_nodes_are_lost() -> None:
    """The client's request window is full when a node that its quorums need is lost."""
    world = World(1)
    plan = Plan(nodes=6, coordinators=0, partitions=256, timeout_ms=2000, native=True)
    cluster = SimCluster(world, plan)
    with cluster.running():
        cluster.start()
        worker = connected(cluster, "client1", is_embedded=True)
        client = worker.client
        world.call(worker.process, client.put("any", b"value"))
        ring = cluster.config.ring()
        lost = {*ring.owners(0)[:2]}
        first, second = (node for node in cluster.nodes if node.id in lost)
        keys = [b"k%d" % i for i in range(20_000)]
        owned = {k: len(lost & {*ring.owners(partition_of(k, ring.partitions))}) for k in keys}
        first.stop()
        world.run(3)
        assert second.process is not None
        second.process.pause()  # it hangs briefly before it is killed

        async def work() -> int:
            of_both = [key for key in keys if owned[key] == 2][:2500]
            of_others = [key for key in keys if owned[key] == 0][:900]
            gets = [client.get(key, strict=True, timeout_s=2) for key in of_both]
            gets += [client.get(key, timeout_s=2) for key in of_others]
            _, pending = await asyncio.wait([*map(asyncio.ensure_future, gets)], timeout=20)
            return len(pending)

        task = world.start(worker.process, work())
        world.run(0.01)
        second.stop()
        assert world.run(30, task.done)
        assert task.result() == 0


def test_an_update_keeps_the_expiry_that_another_client_has_set() -> None:
    world = World(1)
    cluster = SimCluster(world, Plan())
    with cluster.running():
        cluster.start()
        one, other = connected(cluster, "client1"), connected(cluster, "client2")
        here, there = one.process, other.process
        world.call(here, one.client.put("key", b"1", ttl_s=10))
        world.call(here, one.client.update("key", lambda value: b"2"))
        world.call(there, other.client.put("key", b"3", ttl_s=10.95))
        expiry_ms = world.call(there, other.client.get("key")).expiry_ms
        world.call(here, one.client.update("key", lambda value: b"4"))
        assert world.call(there, other.client.get("key")).expiry_ms == expiry_ms
