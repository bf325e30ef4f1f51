"""Tests that exact keys whose votes are lost are refused until an operator accepts the loss."""

import asyncio
import shutil
from pathlib import Path

import pytest

from dynamo_ray.admin.restore import ClusterInternals
from dynamo_ray.admin.votes import Losses, accept_losses, losses
from dynamo_ray.core.exact.version_floors import TIMED_VERSIONS
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import BadRequestError, UnavailableError
from dynamo_ray.server.node.health_driver import HealthDriver
from tests.support.loopback import Loopback, run, until

SETTINGS = Settings(partitions=8)


def test_accept_loss_command_names_nodes_that_refuse_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usual = HealthDriver.on_repair

    def refusing(self, connection, call, fields, unreachable):
        usual(self, connection, call, fields if len(fields) == 1 else [], unreachable)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=SETTINGS) as cluster:
            await cluster.settled()
            for name in ("n1", "n2"):
                await until((tmp_path / name / "VOTED").exists)
                await cluster.kill_node(name)
                shutil.rmtree(tmp_path / name / "exact")
                await cluster.start_node(name, first_start=False)
            await cluster.settled()
            monkeypatch.setattr(HealthDriver, "on_repair", refusing)
            inside = ClusterInternals(cluster.config, cluster.view(), cluster.secrets)
            with pytest.raises(BadRequestError, match="n1, n2, n3 refused `repair accept-loss`"):
                await accept_losses(inside)

    run(scenario())


@pytest.mark.extended
def test_linearizable_keys_are_served_again_once_the_operator_accepts_the_loss_of_paxos_state(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=SETTINGS) as cluster:
            await cluster.settled()
            exact = (await cluster.connect()).exact
            for number in range(20):
                await exact.put(f"k{number}", b"%d" % number)

            for name in ("n1", "n2"):
                await until((tmp_path / name / "VOTED").exists)
                await cluster.kill_node(name)
                shutil.rmtree(tmp_path / name / "exact")
            inside = ClusterInternals(cluster.config, cluster.view(), cluster.secrets)
            assert set((await losses(inside)).away) == {"n1", "n2"}
            assert set((await accept_losses(inside)).away) == {"n1", "n2"}

            for name in ("n1", "n2"):
                await cluster.start_node(name, first_start=False)
            await cluster.settled()
            inside = ClusterInternals(cluster.config, cluster.view(), cluster.secrets)
            lost = Losses({"n1": 8, "n2": 8})
            for _ in range(400):  # a node without votes first checks whether its peers have any
                if await losses(inside) == lost:
                    break
                await asyncio.sleep(0.05)
            assert await losses(inside) == lost
            with pytest.raises(UnavailableError):
                await exact.put("new", b"refused")

            assert await accept_losses(inside) == Losses({})
            found = await exact.get_many([f"k{number}" for number in range(20)])
            assert [one.value for one in found.values()] == [b"%d" % n for n in range(20)]
            assert (
                await exact.put("k1", b"more")
            ).version > TIMED_VERSIONS  # above every earlier version

    run(scenario())
