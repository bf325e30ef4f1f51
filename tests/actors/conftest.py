"""Provides the session's real cluster to all tests in this folder."""

import pytest

import dynamo_ray


@pytest.fixture
def cluster(real_cluster: dynamo_ray.Cluster) -> dynamo_ray.Cluster:
    return real_cluster
