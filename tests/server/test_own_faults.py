"""Tests that a revoked token or a lack of descriptors is not reported as an outage."""

import asyncio
import errno
import os
from contextlib import closing

import pytest

import dynamo_ray
from dynamo_ray.admin.scan import scan
from dynamo_ray.admin.status import status
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.results import CONCURRENT
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.secret_rotation import steps_to_new
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import (
    AuthenticationError,
    BatchError,
    OperationTimeoutError,
    UnavailableError,
)
from dynamo_ray.monitor.collecting import Collector
from dynamo_ray.monitor.polling import Poller
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator.embedded import embedded_channel
from dynamo_ray.server.coordinator.embedded_restarts import EmbeddedCoordinator
from tests.server.new_secret import NEW, NEW_CREDENTIALS, hand_out
from tests.support.loopback import Loopback, Threaded, run, until

SMALL = {"nodes": 3, "coordinators": 1, "settings": Settings(partitions=4)}


async def revoke(cluster):
    await hand_out(cluster, *steps_to_new(cluster.secrets, NEW), pause_s=0.1)
    await asyncio.sleep(0.5)
    await hand_out(cluster, [NEW], pause_s=0)


async def find_nothing(*_):
    return None


async def embedded(cluster):
    first = await embedded_channel(cluster.deployed, cluster.secrets, cluster.view())
    session = Session([], None, {"here": EmbeddedCoordinator(first, find_nothing)})
    await session.open(5)
    return AsyncClient(session)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["given token", "failing lookup", "client coordination"])
def test_every_call_names_the_revoked_token(tmp_path, kind):
    async def scenario():
        async with Loopback(tmp_path, **SMALL) as cluster:
            client = await (embedded(cluster) if "client" in kind else cluster.connect())
            client.session.renew = find_nothing if kind == "failing lookup" else None
            waiter = asyncio.create_task(client.exact.wait("k", after=0, timeout_s=100))
            await revoke(cluster)
            if kind != "given token":
                await asyncio.sleep(30)
            for call in (
                lambda: client.get("k"),
                lambda: waiter,
                lambda: client.with_options(trace=lambda _: None).put("k", b"v"),
                lambda: client.put("k", b"v"),
                lambda: client.update("k", lambda _: b"v"),
                lambda: client.exact.get("k"),
                lambda: client.exact.add("k"),
                lambda: client.exact.lock("k").__aenter__(),
                lambda: client.shared_set("s").add(b"v"),
                lambda: client.exact.first_seen(["v"]),
                lambda: anext(client.scan("k")),
                lambda: anext(client.keys("k", partial=True)),
            ):
                with pytest.raises(AuthenticationError, match="dynamo-ray token") as caught:
                    await call()
                assert not caught.value.retryable
            with pytest.raises(BatchError) as batch:
                await client.put_many({"a": b"1", "b": b"2"})
            assert {*map(type, batch.value.failures.values())} == {AuthenticationError}
            await client.close(0)

    run(scenario())


@pytest.mark.extended
def test_blocking_client_names_the_revoked_token(tmp_path):
    with (
        Threaded(tmp_path, **SMALL) as served,
        dynamo_ray.connect(address=served.address, token=served.cluster.token) as client,
    ):
        client.put("k", b"v")
        served.run(revoke(served.cluster))
        with pytest.raises(AuthenticationError):
            client.exact.wait("k", after=0, timeout_s=30)
        for call in (client.get, client.delete, client.exact.add):
            with pytest.raises(AuthenticationError):
                call("k")


def test_write_in_flight_keeps_its_unknown_outcome(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, **SMALL) as cluster:
            client = await cluster.connect()
            for name in cluster.nodes:
                cluster.hang(name)
            writes = client.put("k", b"v", CONCURRENT), client.exact.add("n")
            ended = asyncio.gather(*writes, return_exceptions=True)
            await asyncio.sleep(0.005)
            await hand_out(cluster, [NEW], pause_s=0)
            for name in cluster.nodes:
                cluster.wake(name)
            for error in await ended:
                assert isinstance(error, OperationTimeoutError) and error.maybe_applied

    run(scenario())


@pytest.mark.extended
def test_waiter_and_monitor_outlast_a_slow_lookup_of_the_new_token(tmp_path):
    async def find_slowly(_):
        await asyncio.sleep(30)
        return NEW_CREDENTIALS

    async def scenario():
        async with Loopback(tmp_path, **SMALL) as cluster:
            client = await cluster.connect()
            client.session.renew = find_slowly
            waiter = asyncio.create_task(client.exact.wait("k", after=0, timeout_s=100))
            with closing(Collector(client.session, cluster.credentials)) as collector:
                await revoke(cluster)
                await collector.poll()
                await (await cluster.connect()).exact.put("k", b"v")
                assert (await waiter).value == b"v"
                assert {*(await collector.poll()).states.values()} == {"up"}

    run(scenario())


def test_one_refusal_during_an_outage_is_still_an_outage(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, **SMALL) as cluster:
            client = await cluster.connect()
            for name in [*cluster.nodes]:
                await cluster.kill_node(name)
            await hand_out(cluster, [NEW])  # as if another cluster had taken the address
            with pytest.raises(UnavailableError):
                await client.get("k")

    run(scenario())


def test_exporter_status_and_a_running_scan_name_the_revoked_token(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, **SMALL) as cluster:
            client, token, old = await cluster.connect(), cluster.token, cluster.credentials

            async def opens():
                await (session := Session(cluster.addresses, old)).open(5)
                return session, token

            polling = asyncio.create_task((poller := Poller(opens)).run())
            await client.put_many({f"k{i}": b"v" for i in range(20)})
            await anext(pages := scan(client.session, old))
            await revoke(cluster)
            with pytest.raises(AuthenticationError):
                await anext(pages)
            with pytest.raises(AuthenticationError):
                await status(client.session, old)
            await asyncio.sleep(3)
            assert "cannot watch the cluster: the cluster no longer accepts" in poller.status_text
            assert "down" not in poller.history.now.states.values()
            polling.cancel()

    run(scenario())


async def no_socket(*_):
    raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))


def test_lack_of_descriptors_is_named_and_passes(tmp_path, monkeypatch):
    async def scenario():
        async with Loopback(tmp_path, **SMALL) as cluster:
            client = await cluster.connect()
            access = client.session, cluster.credentials
            with monkeypatch.context() as patch:
                patch.setattr(runtime, "connect", no_socket)
                for connection in [*cluster.coordinators["c1"].listener.connections]:
                    connection.abort()
                for call in (
                    cluster.connect,
                    lambda: client.get("k"),
                    lambda: anext(client.keys("k")),
                    lambda: status(*access),
                    lambda: anext(scan(*access)),
                    Collector(*access).poll,
                ):
                    with pytest.raises(UnavailableError, match="no free file descriptor"):
                        await call()
            await until(lambda: client.session.is_connected)
            await client.put("k", b"v")

    run(scenario())


def test_connect_names_the_lack_if_its_first_socket_took_the_last_descriptor(tmp_path, monkeypatch):
    async def scenario():
        async with Loopback(tmp_path, **SMALL) as cluster:
            ways = iter([runtime.connect])
            with monkeypatch.context() as patch:  # it must end before the simulation's patches
                patch.setattr(runtime, "connect", lambda *to: next(ways, no_socket)(*to))
                with pytest.raises(UnavailableError, match="no free file descriptor"):
                    await cluster.connect()

    run(scenario())
