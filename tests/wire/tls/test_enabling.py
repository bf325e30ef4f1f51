"""Tests that a running plaintext cluster can switch to TLS without failing any request."""

import asyncio
import time
from pathlib import Path
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray.client.transport import session as sessions
from dynamo_ray.cluster.changing import upgrading
from dynamo_ray.cluster.directory import encryption_in
from dynamo_ray.core.settings import SettingsError
from tests.support.load import Load
from tests.support.loopback import run_for_real
from tests.wire.tls.conftest import write

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.timeout(600)]


def complete_status(cluster: dynamo_ray.Cluster) -> dynamo_ray.Status:
    """Poll the cluster's status until every member has answered, and return that status."""
    while True:
        current = cluster.status()
        if all(node.pid for node in current.nodes) and all(
            c.get("epoch") for c in current.coordinators
        ):
            return current
        time.sleep(0.2)


def enable_tls(cluster: dynamo_ray.Cluster, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Switch the cluster to TLS. Interrupt the upgrade after one member, then run it again."""
    restart = upgrading.Rollout._restart

    def restart_only_one(self: Any, *args: Any) -> float:
        if self._done:
            raise KeyboardInterrupt
        return restart(self, *args)

    with monkeypatch.context() as broken, pytest.raises(KeyboardInterrupt):
        broken.setattr(upgrading.Rollout, "_restart", restart_only_one)
        cluster.upgrade(encrypt=str(folder))
    current = complete_status(cluster)
    assert [bool(node.tls) for node in current.nodes] == [True, False, False, False]
    assert not current.encrypted
    result = cluster.upgrade(encrypt=str(folder))
    assert result.turns == ("n2", "n3", "n4", "c1")


def test_enabling_tls_under_load_causes_no_failed_requests(
    ray_here: str, tmp_path: Path, folder: Path, monkeypatch: pytest.MonkeyPatch, authority: Any
) -> None:
    monkeypatch.setattr(sessions, "REFRESH_S", 0.5)
    monkeypatch.setattr(upgrading, "DETECT_S", 1.5)
    options: Any = {"nodes": 4, "partitions": 16, "coordinators": 1, "data_dir": tmp_path / "data"}
    with dynamo_ray.start("changing", **options) as cluster:
        elsewhere = write(tmp_path / "elsewhere", authority, "10.9.8.7")
        with pytest.raises(SettingsError, match=r"^the certificate .* is not for 127\.0\.0\.1, wh"):
            cluster.upgrade(encrypt=str(elsewhere))

        async def scenario() -> None:
            by_wire = await dynamo_ray.connect_async(cluster.name)
            by_itself = await dynamo_ray.connect_async(cluster.name, coordination="client")
            async with by_wire, by_itself:
                one, other = Load(by_wire, 2, name="wire"), Load(by_itself, 2, name="itself")
                async with one, other:
                    await asyncio.to_thread(enable_tls, cluster, folder, monkeypatch)
                    await one.more(100)
                    await other.more(100)
                assert (one.errors, other.errors) == ([], [])
                for load in (one, other):
                    await load.check(load.client, siblings=True)

        run_for_real(scenario(), 500)
        current = complete_status(cluster)
        assert current.encrypted and [one["name"] for one in current.coordinators] == ["c1"]
        assert cluster.encrypt == str(folder) == dynamo_ray.attach("changing").encrypt
        assert encryption_in(tmp_path / "data") == str(folder), "the setting must be stored"
