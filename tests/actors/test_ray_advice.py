"""Tests of the advice that members give about their Ray cluster's configuration."""

from pathlib import Path

import pytest

import dynamo_ray

pytestmark = pytest.mark.ray


def test_members_in_a_default_ray_warn_only_of_a_lost_head(cluster: dynamo_ray.Cluster) -> None:
    """The local Ray cluster requires a token."""
    advice = {text for node in cluster.status().nodes for text in node.advice}
    (head,) = (text for text in advice if "60 s after Ray's head node is lost" in text)
    assert advice == {head}


def test_status_warns_if_rays_sockets_are_gone(cluster: dynamo_ray.Cluster, ray_here: str) -> None:
    sockets = Path(ray_here, "session_latest/sockets")
    moved = sockets.rename(sockets.with_name("moved"))
    try:
        assert "Ray cannot restart members" in str(cluster.status().nodes[0].advice)
    finally:
        moved.rename(sockets)
