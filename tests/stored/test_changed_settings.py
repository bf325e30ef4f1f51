"""Tests that a CLUSTER.json with changed settings, and thus the key `revision`, stays readable."""

from pathlib import Path

from dynamo_ray.cluster.directory import read_stored


def test_saved_cluster_file_with_changed_settings_is_still_readable() -> None:
    stored = read_stored(Path(__file__).parent / "changed_settings")
    assert stored and stored.config.revision == 1
    assert (stored.config.settings.r, stored.config.settings.limits.value_bytes) == (3, 5_000_000)
