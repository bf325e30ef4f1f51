"""Tests that a CLUSTER.json with the setting `redis_consistency` stays readable."""

from pathlib import Path

from dynamo_ray.cluster.directory import read_stored


def test_saved_cluster_file_keeps_its_redis_consistency() -> None:
    stored = read_stored(Path(__file__).parent / "redis_consistency")
    assert stored and stored.config.settings.redis_consistency == "per_key"
