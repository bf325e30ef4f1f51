"""Tests of the advice that members give about their Ray cluster's configuration."""

from __future__ import annotations

import pytest

import dynamo_ray
from dynamo_ray.ray_compat.ray_internals import TOKENS, has
from dynamo_ray.server.ray_worker import NO_TOKENS

pytestmark = pytest.mark.ray


def test_members_in_local_ray_report_no_configuration_warnings(cluster: dynamo_ray.Cluster) -> None:
    """The local Ray cluster requires a token, if its release can."""
    advice = {text for node in cluster.status().nodes for text in node.advice}
    assert advice == (set() if has(TOKENS) else {NO_TOKENS})
