"""Tests that a CLUSTER.json with the setting `redis_consistency` stays readable."""

from pathlib import Path

import pytest

from dynamo_ray.cluster.directory import read_stored


@pytest.mark.parametrize("sample", ["redis_consistency", "cluster_format3"])
def test_saved_cluster_file_keeps_its_redis_consistency(sample) -> None:
    stored = read_stored(Path(__file__).parent / sample)
    assert stored and stored.config.settings.redis_consistency == "per_key"
