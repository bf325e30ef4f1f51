"""A real server restarts without its saved view, and is slow to learn which slots it owns."""

import pytest

from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.virtual.world import World

pytestmark = pytest.mark.extended


def transfer(cluster, slot, source, target):
    source.learn(source.placement.with_transfer_requests([(slot, target.id)], bytes(8)))
    assert cluster.run(10, lambda: target.placement.ring.slots[slot] == target.id)
    cluster.world.run(2)


@pytest.mark.parametrize("lost", ["disk", "view"])
def test_paxos_works_after_a_partition_moves_even_if_the_old_owner_restarts_with_a_stale_ring(
    monkeypatch, lost
):
    cluster = SimCluster(World(1), Plan(nodes=4, coordinators=1, partitions=1, exact_clients=1))
    with cluster.running():
        cluster.start()
        first, second, third, fourth = map(cluster.node, cluster.preference_list(b"k"))
        transfer(cluster, 0, first, fourth)
        transfer(cluster, 1, second, first)
        first.stop()
        if lost == "disk":
            first.seed_view = cluster.first_view  # as in an actor that an upgrade has created
            first.damage("wipe", "")
        else:
            first.computer.disk.remove("VIEW")
        with monkeypatch.context() as patch:
            patch.setattr(cluster, "spread_view", lambda: None)  # Ray takes a moment for this
            for name in cluster.members.keys() - {first.name}:
                cluster.network.cut(first.name, name)
                cluster.network.cut(name, first.name)
            first.start()
            cluster.world.run(0.5)
            assert first.placement.ring.slots[0] == first.id
        cluster.network.heal_all()
        cluster.spread_view()
        cluster.world.run(5)
        voters = [one for one in cluster.nodes if one.node.exact.acceptor.votes_for(0)]
        assert {one.name for one in voters} == {first.name, third.name, fourth.name}
        assert not cluster.world.problems
