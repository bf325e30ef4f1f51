"""Tests that a change of settings in a real cluster outlasts Ray's restarts and a new start."""

import asyncio

import pytest

import dynamo_ray
from dynamo_ray.actors.upgrading import rolling_restart
from dynamo_ray.client.transport import session
from dynamo_ray.cluster.changing import reconfiguring, upgrading
from dynamo_ray.core.membership import rolling
from tests.actors.test_redis_port import until
from tests.support.load import Load
from tests.support.loopback import run_for_real

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.timeout(600)]
PHOTO = b"x" * 5_000_000
NEW = {"durability": "synced", "limits": {"value_bytes": len(PHOTO)}, "times": {"timeout_s": 15}}


def change_in_two_attempts(cluster, monkeypatch):
    restart = upgrading.Rollout._restart

    def restart_only_one(self, *args):
        if self._done:
            with pytest.raises(dynamo_ray.UnavailableError, match="under way"):
                cluster.change_settings(r=3)
            raise KeyboardInterrupt
        return restart(self, *args)

    with monkeypatch.context() as broken, pytest.raises(KeyboardInterrupt):
        broken.setattr(upgrading.Rollout, "_restart", restart_only_one)
        cluster.change_settings(**NEW)
    assert reconfiguring.current(cluster.name)[1] == ["c1", "c2", "n2", "n3"]
    assert cluster.change_settings(**NEW).members == ("n2", "n3", "c1", "c2")


def test_settings_changed_under_load_survive_restarts(ray_here, tmp_path, monkeypatch):
    monkeypatch.setattr(session, "REFRESH_S", 0.5)
    monkeypatch.setattr(upgrading, "DETECT_S", 3.0)
    options = {"nodes": 3, "partitions": 4, "data_dir": tmp_path / "data"}
    with dynamo_ray.start("tuned", **options) as cluster:

        async def scenario():
            async with await dynamo_ray.connect_async("tuned", timeout_s=10) as client:
                async with Load(client, 1) as load:
                    await asyncio.to_thread(change_in_two_attempts, cluster, monkeypatch)
                assert load.errors == []
                await load.check(client)
                await client.put("photo", PHOTO)

        run_for_real(scenario())
        cluster.restart(["n2"])  # Ray restarts the actor with its arguments
        cluster.add_node()
        until(lambda: len(rolling_restart.observe("tuned").configs) == 6)
        assert {*rolling_restart.observe("tuned").configs.values()} == {cluster.config}
        backup = cluster.backup(tmp_path / "backups")
    with dynamo_ray.start("tuned", **options) as cluster, cluster.connect() as client:
        assert cluster.settings()["durability"] == "synced"
        client.delete("photo")
        cluster.restore(backup, overwrite=True)
        assert client.get("photo").value == PHOTO


def test_groups_restart_under_load(ray_here, tmp_path, monkeypatch):
    monkeypatch.setattr(session, "REFRESH_S", 0.5)
    monkeypatch.setattr(upgrading, "DETECT_S", 3.0)
    monkeypatch.setattr(rolling, "GROUPS_FROM", 1)
    monkeypatch.setattr(rolling, "GROUPS", 2)
    restart, groups = upgrading._restart_together, []

    def recorded(observed, modes):
        groups.append([one.role for one in modes])
        restart(observed, modes)

    monkeypatch.setattr(upgrading, "_restart_together", recorded)
    options = {"nodes": 6, "coordinators": 4, "partitions": 2, "data_dir": tmp_path / "data"}
    with dynamo_ray.start("grouped", **options) as cluster:

        async def scenario():
            async with await dynamo_ray.connect_async("grouped", timeout_s=10) as client:
                async with Load(client, 1) as load:
                    await asyncio.to_thread(cluster.restart, ["c1", "c2", "c3"])  # by the keepers
                    await asyncio.to_thread(cluster.change_settings, durability="synced")
                assert load.errors == []
                await load.check(client)

        run_for_real(scenario(), timeout_s=500)
        assert reconfiguring.current("grouped")[1] == []
    assert (groups.count(2 * ["node"]), groups.count(2 * ["coordinator"])) == (2, 2)
