"""Tests of growing, repairing and shrinking the coordinator pool on Ray, under load."""

import asyncio
import os
import signal
from dataclasses import replace
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray import actors
from dynamo_ray.client.transport import session as sessions
from tests.client.contract import fresh
from tests.support.load import Load
from tests.support.loopback import run_for_real, until

pytestmark = [pytest.mark.slow, pytest.mark.ray]


def names(cluster: dynamo_ray.Cluster) -> list[str]:
    status = cluster.status()
    assert all(one["state"] == "up" for one in status.coordinators), status.coordinators
    return [one["name"] for one in status.coordinators]


def actor(cluster: dynamo_ray.Cluster, name: str) -> Any:
    from dynamo_ray.actors import fleet

    return fleet.registry.find(cluster.name, fleet.COORDINATOR, name)


def grow(cluster: dynamo_ray.Cluster) -> None:
    """Stop c2's server, as an interrupted command would, then scale up to four coordinators."""
    import ray

    assert ray.get(actor(cluster, "c2").leave.remote(5.0), timeout=20)
    scaling = cluster.scale_coordinators(4)
    assert (scaling.starts, scaling.ends) == (("c2", "c3", "c4"), ("c2",))
    late = replace(scaling, ends=())  # the plan of a keeper or command that ran at the same time
    actors.pool.scale(actors.fleet.lookup.locate(cluster.name), late, "127.0.0.1")
    assert names(cluster) == ["c1", "c2", "c3", "c4"]


def shrink(cluster: dynamo_ray.Cluster) -> None:
    """Scale down to two coordinators while c3 is permanently dead and c4 is suspended."""
    import ray

    stopped = ray.get(actor(cluster, "c4").pid.remote(), timeout=20)
    ray.kill(actor(cluster, "c3"), no_restart=True)
    os.kill(stopped, signal.SIGSTOP)
    scaling = cluster.scale_coordinators(2)
    assert scaling.starts == () and "c4" in scaling.ends
    assert names(cluster) == ["c1", "c2"]


async def all_have(clients: list[Any], count: int) -> None:
    """Wait until each client is connected to exactly `count` coordinators."""
    for client in clients:
        channels = client.session.channels
        await until(lambda c=channels: len(c) == count and all(o.connected for o in c.values()))


def test_coordinator_pool_scales_under_load_without_failed_request(
    cluster: dynamo_ray.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    from dynamo_ray.actors import fleet, pool

    monkeypatch.setattr(sessions, "REFRESH_S", 0.5)
    monkeypatch.setattr(pool, "LEAVE_S", 1.0)
    monkeypatch.setattr(pool, "ANSWER_S", 1.0)

    async def scenario() -> None:
        by_wire = await dynamo_ray.connect_async(cluster.name)
        by_ray = await dynamo_ray.connect_async(cluster.name, transport="ray", timeout_s=10)
        async with by_wire, by_ray:
            clients = [by_wire, by_ray]
            loads = [Load(client, workers=2, name=fresh("load")) for client in clients]
            async with loads[0], loads[1]:
                await asyncio.to_thread(grow, cluster)
                await all_have(clients, 4)
                await loads[0].more(100)
                await asyncio.to_thread(shrink, cluster)
                await all_have(clients, 2)
                await loads[0].more(100)
                await loads[1].more(20)
            for load, client in zip(loads, clients, strict=True):
                assert load.errors == []
                await load.check(client, siblings=True)

    run_for_real(scenario(), 50)
    assert (
        names(cluster)
        == ["c1", "c2"]
        == fleet.registry.member_names(cluster.name, fleet.COORDINATOR)
    )
    assert len(cluster.addresses) == 7 == len(dynamo_ray.attach(cluster.name).addresses)
    assert cluster.scale_coordinators(2, dry_run=True).starts == ()
    with pytest.raises(dynamo_ray.BadRequestError, match="1 to 10000 coordinators, not 0"):
        cluster.scale_coordinators(0)
