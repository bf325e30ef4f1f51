"""Tests of the pace of a snapshot."""

import pytest

from dynamo_ray.core.node.snapshot_pace import SnapshotPace, Turn
from dynamo_ray.core.pace import IdleTime


def pace_at(share, nodes_on_host):
    idle_time = IdleTime()
    idle_time.share, idle_time.nodes_on_host = share, nodes_on_host
    return SnapshotPace(idle_time)


@pytest.mark.parametrize(
    ("share", "nodes", "keys", "pause_ms"),
    [(1.0, 5, 1000, 0), (0.8, 1, 300, 1.5), (0.8, 2, 300, 4), (0.8, 50, 300, 9), (0.2, 5, 300, 9)],
)
def test_nodes_of_a_machine_divide_the_time_down_to_a_tenth(share, nodes, keys, pause_ms):
    pace = pace_at(share, nodes)
    assert (pace.slice_keys, 1000 * pace.pause_s(0.001)) == (keys, pytest.approx(pause_ms))


def test_slices_of_large_values_have_few_keys():
    pace = pace_at(0.8, 1)
    pace.on_slice(5, 500_000, 0)
    assert pace.slice_keys == 1


def test_snapshot_hurries_while_the_log_grows_half_as_fast():
    pace = pace_at(0.8, 4)
    pace.on_slice(100_000, 10_000_000, 7_000_000)
    assert (pace.slice_keys, pace.pause_s(0.001)) == (1000, pytest.approx(0.0015))
    pace.on_slice(100_000, 10_000_000, 8_000_000)
    assert (pace.slice_keys, pace.pause_s(0.001)) == (300, pytest.approx(0.009))


def test_no_node_of_a_large_cluster_waits_over_two_seconds():
    assert 0 == Turn(0, 500).wait_s < Turn(1, 500).wait_s < Turn(499, 500).wait_s <= 2
