"""The Redis port with and without TLS, through redis-py."""

import asyncio
import ssl

import pytest
import redis
import trustme
from redis.backoff import NoBackoff
from redis.retry import Retry

from dynamo_ray.add_ons.redis import listener as listeners
from dynamo_ray.add_ons.redis.port import NEEDS_CERTIFICATES
from dynamo_ray.wire.tls import encryption
from tests.add_ons.redis.harness import free_port, serving
from tests.support.loopback import HOST, Loopback, run_for_real, until
from tests.wire.tls.conftest import _nothing_is_remembered, write  # noqa: F401  # a fixture

pytestmark = pytest.mark.extended


@pytest.fixture
def tls(tmp_path, monkeypatch):
    """Make clusters use certificates, and return the options with which redis-py trusts them."""
    folder = write(tmp_path / "tls", trustme.CA())
    monkeypatch.setenv(encryption.ENVIRONMENT, str(folder))
    return {"ssl": True, "ssl_ca_certs": str(folder / "ca.crt")}


async def call(cluster, action, **options):
    """Return `action(client)` for a new redis-py client, which runs in a thread."""

    def blocking():
        options.update(password=cluster.token, retry=Retry(NoBackoff(), 0), socket_timeout=20)
        with redis.Redis(HOST, cluster.ports["c1"], **options) as client:
            return action(client)

    return await asyncio.to_thread(blocking)


def test_redis_py_works_with_certificates(tmp_path, tls):
    value = bytes(range(256)) * 2000

    def work(client):
        pipeline = client.pipeline(transaction=False)
        for _ in range(30):  # more than the socket buffers hold, in both directions
            pipeline.echo(value).incr("n")
        return client.set("k", value), client.get("k"), pipeline.execute()[-2:]

    async def scenario():
        async with serving(tmp_path) as cluster:
            assert cluster.coordinators["c1"].status()["redis"]["tls"]
            assert await call(cluster, work, **tls) == (True, value, [value, 30])
            await until(lambda: not cluster.server().connections)

    run_for_real(scenario())


def test_client_fails_at_once_without_tls_or_without_the_ca_certificate(tmp_path, tls):
    async def scenario():
        async with serving(tmp_path) as cluster:
            with pytest.raises(redis.RedisError, match="this port requires TLS"):
                await call(cluster, redis.Redis.ping)
            with pytest.raises(redis.ConnectionError, match="CERTIFICATE_VERIFY_FAILED"):
                await call(cluster, redis.Redis.ping, ssl=True)
            await until(lambda: cluster.server().disconnects == {"tls": 2})
            assert await call(cluster, redis.Redis.ping, **tls)

    run_for_real(scenario())


def test_a_tls_client_fails_at_once_on_a_port_without_tls(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            with pytest.raises(redis.ConnectionError, match="SSL"):
                await call(cluster, redis.Redis.ping, ssl=True)
            client = await cluster.redis(logs_in=False)
            client.writer.write(b"\x16\x03\x01")  # a ClientHello need not contain a line break
            assert "does not use TLS" in await asyncio.wait_for(client.read(), 20)

    run_for_real(scenario())


@pytest.mark.parametrize("stage", ["silent", "in the handshake", "without a password"])
def test_unfinished_connections_do_not_lock_clients_out(tmp_path, tls, monkeypatch, stage):
    monkeypatch.setattr(listeners, "MAX_HANDSHAKES", 4)
    monkeypatch.setattr(listeners, "HANDSHAKE_S", 200.0)
    context = ssl.create_default_context(cafile=tls["ssl_ca_certs"])

    async def scenario():
        async with serving(tmp_path) as cluster:
            cluster.server().max_connections = 4
            strangers = []
            for _ in range(20):
                strangers.append(await cluster.redis(logs_in=False))
                if stage == "in the handshake":
                    strangers[-1].writer.write(b"\x16")
                elif stage == "without a password":
                    await strangers[-1].writer.start_tls(context, server_hostname=HOST)
                await asyncio.sleep(0.002)
            assert await call(cluster, redis.Redis.ping, **tls)
            reads = [asyncio.create_task(one.reader.read()) for one in strangers]
            await until(lambda: sum(not read.done() for read in reads) <= 8, 10)
            for read in reads:
                read.cancel()
            await asyncio.gather(*reads, return_exceptions=True)

    run_for_real(scenario())


def test_a_handshake_has_limited_time(tmp_path, tls, monkeypatch):
    monkeypatch.setattr(listeners, "HANDSHAKE_S", 0.2)

    async def scenario():
        async with serving(tmp_path) as cluster:
            for start in (b"", b"\x16"):
                stranger = await cluster.redis(logs_in=False)
                stranger.writer.write(start)
                assert await asyncio.wait_for(stranger.reader.read(), 20) == b""

    run_for_real(scenario())


def test_tls_client_over_the_connection_limit_gets_an_error_reply(tmp_path, tls):
    context = ssl.create_default_context(cafile=tls["ssl_ca_certs"])

    async def scenario():
        async with serving(tmp_path) as cluster:
            cluster.server().max_connections = 0
            client = await cluster.redis(logs_in=False)
            await client.writer.start_tls(context, server_hostname=HOST)
            assert "max number of clients reached" in await client.read()

    run_for_real(scenario())


def test_cluster_that_encrypts_without_certificates_keeps_the_redis_port_closed(
    tmp_path, monkeypatch
):
    if encryption.HAS_TLS_PSK:
        monkeypatch.setenv(encryption.ENVIRONMENT, encryption.SECRET)

    async def scenario():
        async with Loopback(tmp_path, 3, 1) as cluster:
            coordinator, port = cluster.coordinators["c1"], free_port()
            coordinator.listener.lock.how = encryption.SECRET  # for a Python that lacks it
            coordinator.add_ons.redis.serve(port)
            await until(lambda: coordinator.status()["redis"]["problem"] == NEEDS_CERTIFICATES)
            with pytest.raises(ConnectionRefusedError):
                await asyncio.open_connection(HOST, port)

    run_for_real(scenario())
