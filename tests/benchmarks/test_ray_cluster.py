"""Tests of the helpers for benchmarks that run a cluster on Ray."""

import pytest

from benchmarks.harness.ray_cluster import is_quiet


@pytest.mark.parametrize(
    ("repair", "expected"),
    [
        ({"round_s": 3.0, "running": None}, True),
        ({"round_s": None, "running": None}, False),  # some comparisons have never run
        ({"round_s": 3.0, "running": 7}, False),
        ({}, False),  # the node does not answer
    ],
)
def test_node_is_idle_only_if_no_anti_entropy_exchange_is_due(
    repair: dict[str, object], expected: bool
) -> None:
    assert is_quiet(repair) is expected
