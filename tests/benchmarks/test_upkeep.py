"""Tests that backups and the removal of keys cost a node no more in a larger cluster."""

import pytest

from benchmarks.questions.throughput_by_machines import upkeep

pytestmark = pytest.mark.extended
NODES, COPIES, KEYS_EACH = 9, 3, 50


def test_backup_makes_requests_in_proportion_to_partitions_plus_nodes() -> None:
    with upkeep.filled_cluster(NODES, KEYS_EACH) as cluster:
        partitions = cluster.config.settings.partitions
        assert upkeep.scan_requests(cluster) <= 2 * COPIES * partitions + 3 * NODES


def test_node_checks_only_the_deleted_keys_that_it_owns() -> None:
    with upkeep.filled_cluster(NODES, KEYS_EACH) as cluster:
        counts = upkeep.removal_counts(cluster)
    assert counts["keys to confirm"] == 2 * COPIES * KEYS_EACH
    assert counts["keys to remove"] == COPIES * KEYS_EACH
