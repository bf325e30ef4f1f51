"""Tests that several storage nodes per machine start on real Ray, and return after a restart."""

from pathlib import Path

import pytest

import dynamo_ray
from tests.actors.test_lifecycle import wait

pytestmark = pytest.mark.ray


@pytest.mark.slow
def test_restarted_cluster_has_same_nodes_and_coordinators(ray_here: str, tmp_path: Path) -> None:
    def look(cluster: dynamo_ray.Cluster) -> tuple[dict[str, str], int]:
        # After a restart, `start` does not wait until the nodes have compared their partitions.
        status = wait(lambda: (found := cluster.status()).healthy and found, 60)
        return {node.name: node.address for node in status.nodes}, len(status.coordinators)

    folder = tmp_path / "many"
    with dynamo_ray.start("many", nodes_per_machine=6, data_dir=folder) as cluster:
        cluster.connect().put("key", b"value")
        nodes, coordinators = look(cluster)
        assert (len(nodes), len({*nodes.values()}), coordinators) == (6, 6, 3)
    with dynamo_ray.start("many", data_dir=folder) as cluster:
        assert look(cluster) == (nodes, coordinators)
        assert cluster.connect().get("key").value == b"value"
