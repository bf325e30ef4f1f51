"""Tests on real Ray that no way to set the memory limit stops the writes unasked."""

import pytest

import dynamo_ray
from dynamo_ray.actors.upgrading.rolling_restart import upgrade_lock
from dynamo_ray.cluster.directory import read_stored
from tests.actors.test_lifecycle import wait

pytestmark = [pytest.mark.ray, pytest.mark.extended]


def test_limit_rises_during_an_upgrade_and_never_falls_below_the_use(ray_here, tmp_path):
    options = {"nodes": 1, "coordinators": 1, "partitions": 4, "data_dir": tmp_path / "data"}
    too_low = pytest.raises(dynamo_ray.SettingsError, match=r"n1 uses .* would get 134\.2 MB")
    with dynamo_ray.start("limited", node_memory="500MB", **options) as cluster:
        with cluster.connect(timeout_s=10) as client:
            for number in range(140):
                client.put(f"key:{number}", bytes(10**6))
        wait(lambda: cluster.status().nodes[0].memory.get("used", 0) > 140 * 10**6)
        with too_low:
            cluster.change_settings(r=1, node_memory="128MiB")
        unsaved = pytest.raises(dynamo_ray.UnavailableError, match="in the running nodes")
        with upgrade_lock("limited"), unsaved:
            cluster.change_settings(node_memory="600MB")
        wait(lambda: cluster.status().nodes[0].memory.get("bound") == 600 * 10**6)
        assert read_stored(tmp_path / "data").node_memory == "500MB", "the upgrade writes it too"
        cluster.change_settings(node_memory="600MB")
    with too_low:
        dynamo_ray.start("limited", node_memory="128MiB", **options)
    assert read_stored(tmp_path / "data").node_memory == "600MB"
