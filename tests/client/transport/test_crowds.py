"""Tests that `connect` waits for a cluster that is busy, and not for one that is absent."""

import asyncio
from dataclasses import replace

import pytest

from dynamo_ray import ClusterNotFoundError
from dynamo_ray.cluster.connecting import connect_first
from dynamo_ray.cluster.connecting.by_address import arguments_for
from dynamo_ray.core.settings import Settings
from dynamo_ray.wire.listener import Listener
from tests.support.loopback import Loopback, run

FEW = Settings(partitions=8)


async def seconds_to_connect(cluster, **defaults):
    """Return the time that connecting has taken, and its error if it has failed."""
    addresses, loop = [f"{host}:{port}" for host, port in cluster.seeds], asyncio.get_running_loop()
    began, error = loop.time(), None
    try:
        (await connect_first(arguments_for(addresses, cluster.token, **defaults)))[0].close()
    except ClusterNotFoundError as raised:
        error = raised
    return loop.time() - began, error


def with_cluster(folder, scenario):
    async def main():
        async with Loopback(folder, nodes=3, coordinators=1, settings=FEW) as cluster:
            cluster.seeds = cluster.addresses
            await scenario(cluster)

    run(main())


def test_client_that_is_turned_away_gets_in_later_and_the_status_tells(tmp_path):
    async def scenario(cluster):
        listener: Listener = cluster.coordinators["c1"].listener
        await cluster.connect()
        usual, listener.options = listener.options, replace(listener.options, max_connections=1)
        asyncio.get_running_loop().call_later(30, setattr, listener, "options", usual)
        took_s, error = await seconds_to_connect(cluster)
        assert 30 < took_s < 36 and error is None
        assert "has turned away" in " ".join(cluster.coordinators["c1"].summary()["advice"])

    with_cluster(tmp_path, scenario)


@pytest.mark.parametrize(("timeout_s", "limit_s"), [(None, 60), (0.5, 1), (90, 90)])
def test_error_does_not_deny_a_cluster_that_accepts_connections(tmp_path, timeout_s, limit_s):
    async def scenario(cluster):
        cluster.hang("c1")
        took_s, error = await seconds_to_connect(cluster, timeout_s=timeout_s)
        assert took_s == pytest.approx(limit_s, abs=0.2, rel=0.02)
        assert error.retryable and "too busy or hangs" in str(error)

    with_cluster(tmp_path, scenario)


def test_absent_cluster_is_reported_after_five_seconds(tmp_path):
    async def scenario(cluster):
        await cluster.kill_coordinator("c1")
        took_s, error = await seconds_to_connect(cluster, timeout_s=60)
        assert took_s == pytest.approx(5, abs=0.5) and "no cluster answers" in str(error)

    with_cluster(tmp_path, scenario)


def test_crowd_in_one_process_takes_turns_instead_of_being_turned_away(tmp_path):
    async def scenario(cluster):
        ends = await asyncio.gather(*(seconds_to_connect(cluster) for _ in range(300)))
        assert [error for _, error in ends if error] == []
        assert not cluster.coordinators["c1"].listener.counts["turned away"]

    with_cluster(tmp_path, scenario)


def test_crowd_at_a_coordinator_that_hangs_holds_up_no_attempt_at_another(tmp_path):
    async def scenario(cluster):
        cluster.hang("c1")
        crowd = asyncio.gather(*(seconds_to_connect(cluster, timeout_s=8) for _ in range(100)))
        await asyncio.sleep(1)
        record = (await cluster.start_coordinator("c2")).record
        cluster.seeds = [(record.host, record.port)]
        took_s, error = await seconds_to_connect(cluster)
        assert took_s < 0.5 and error is None
        await crowd

    with_cluster(tmp_path, scenario)


def test_crowd_hears_of_a_cluster_that_hangs_almost_as_soon_as_one_client(tmp_path):
    async def scenario(cluster):
        cluster.hang("c1")
        ends = await asyncio.gather(*(seconds_to_connect(cluster, timeout_s=1) for _ in range(320)))
        assert all(error and took_s < 3 for took_s, error in ends)

    with_cluster(tmp_path, scenario)
