"""Tests of the advice that members give about their Ray cluster's configuration."""

from __future__ import annotations

import pytest

import dynamo_ray

pytestmark = pytest.mark.ray


def test_members_in_local_ray_report_no_advice(cluster: dynamo_ray.Cluster) -> None:
    """The local Ray cluster requires a token, through RAY_AUTH_MODE or (since 2.61) by default."""
    assert [node.advice for node in cluster.status().nodes if node.advice] == []
