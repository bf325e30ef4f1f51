"""Tests that limits change without a restart on real Ray, and reach a node that was down."""

import os
import signal
from pathlib import Path

import pytest

import dynamo_ray
from dynamo_ray.cluster.changing import reconfiguring
from dynamo_ray.cluster.directory import read_stored
from tests.actors.test_lifecycle import wait

pytestmark = [pytest.mark.slow, pytest.mark.ray]
REPAIR = "limits.repair_bytes"


def test_rate_limit_changes_while_a_node_is_down_and_persists(
    ray_here: str, tmp_path: Path
) -> None:
    def start(**more: object) -> dynamo_ray.Cluster:
        folder = tmp_path / "rates"
        return dynamo_ray.start("rates", nodes=2, coordinators=1, data_dir=folder, **more)

    def in_force() -> list[int | None]:
        return [node.rate_limits.get(REPAIR) for node in cluster.status().nodes]

    with start(limits={"repair_bytes": 1000}) as cluster:
        before = cluster.status()
        assert before.healthy
        with pytest.raises(dynamo_ray.SettingsError):
            cluster.change_settings(limits={"repair_bytes": 0})
        cluster.change_settings(limits={"repair_bytes": 5}, dry_run=True)
        os.kill(before.nodes[1].pid, signal.SIGSTOP)
        try:
            plan = cluster.change_settings(limits={"repair_bytes": 2000})
            assert (plan.members, plan.changes) == ((), {REPAIR: (1000, 2000)})
            wait(lambda: in_force() == [2000, None])
        finally:
            os.kill(before.nodes[1].pid, signal.SIGKILL)
        wait(lambda: in_force() == [2000, 2000], 120)
        assert cluster.status().nodes[0].pid == before.nodes[0].pid
        assert cluster.settings()[REPAIR] == 2000
        assert not cluster.change_settings(r=2, limits={"transfer_bytes": 7000}).members
        start(exist_ok=True, limits={"repair_bytes": 2000})
    saved = read_stored(tmp_path / "rates").config.settings.limits
    assert (saved.repair_bytes, saved.transfer_bytes) == (2000, 7000)
    with start(limits={"repair_bytes": 3000}) as cluster:
        assert in_force() == [3000, 3000] and cluster.settings()[REPAIR] == 3000


def test_limits_rise_in_an_outage_and_reach_the_absent_node(ray_here: str, tmp_path: Path) -> None:
    def bounds() -> list[int | None]:
        return [node.memory.get("bound") for node in cluster.status().nodes]

    folder, limits = tmp_path / "outage", {"value_bytes": 100}
    options = {"nodes": 2, "coordinators": 1, "partitions": 4, "limits": limits}
    with dynamo_ray.start("outage", data_dir=folder, **options) as cluster:
        first, second = cluster.status().nodes
        os.kill(second.pid, signal.SIGSTOP)
        try:
            cluster.change_settings(limits={"value_bytes": 200}, node_memory="3GB")
            with dynamo_ray.connect("outage") as client:
                client.put("key", bytes(200), w=1)
            wait(lambda: bounds() == [3 * 10**9, None])
        finally:
            os.kill(second.pid, signal.SIGKILL)
        wait(lambda: bounds() == [3 * 10**9] * 2, 120)
        assert not reconfiguring.current("outage")[1], "no member is outdated"
        assert cluster.status().nodes[0].pid == first.pid
    saved = read_stored(folder)
    assert (saved.config.settings.limits.value_bytes, saved.node_memory) == (200, "3GB")
