"""Tests of Redis connections whose sockets the event loop's C code reads."""

import asyncio
import random
import ssl

import pytest

from dynamo_ray.add_ons.redis.pipeline import Pipeline
from dynamo_ray.native import has_poller
from tests.add_ons.redis.harness import request as encoded
from tests.add_ons.redis.harness import serving
from tests.add_ons.redis.test_tls import _nothing_is_remembered, tls  # noqa: F401  # fixtures
from tests.support.loopback import HOST, run_for_real, until

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not has_poller(), reason="needs the C event loop"),
]


def test_internal_error_closes_only_its_connection_and_is_counted(tmp_path, monkeypatch):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, other = await cluster.redis(), await cluster.redis()
            asyncio.get_running_loop().set_exception_handler(lambda *_: None)
            with monkeypatch.context() as patch, pytest.raises((EOFError, ConnectionError)):
                patch.setattr(Pipeline, "begin_quick_write", lambda *_: 1 / 0)
                await redis("SET a 1")
            assert cluster.server().disconnects == {"internal_error": 1}
            assert await other("INCR a") == 1

    run_for_real(scenario())


def test_file_descriptor_of_a_closed_connection_is_no_longer_read(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, watched = await cluster.redis(), asyncio.get_running_loop()._connections
            (connection,) = cluster.server().connections
            inline = watched[connection._transport.get_extra_info("socket").fileno()]
            redis.writer.close()
            await until(lambda: not cluster.server().connections)
            assert inline not in watched.values()

    run_for_real(scenario())


@pytest.mark.parametrize("uses_tls", [False, True], ids=["plain", "TLS"])
def test_commands_keep_their_order_however_the_input_is_split(tmp_path, request, uses_tls):
    ca_file = request.getfixturevalue("tls")["ssl_ca_certs"] if uses_tls else None

    async def converse(cluster, key):
        rng, redis = random.Random(key), await cluster.redis(logs_in=False)
        if uses_tls:
            context = ssl.create_default_context(cafile=ca_file)
            await redis.writer.start_tls(context, server_hostname=HOST)
        assert (await redis("INCR", key)).code == "NOAUTH"
        assert await redis("AUTH", cluster.token) == "OK"
        # Parts of this value look like a command, and like the members' frames.
        value = bytes(40) + encoded("INCR", key)
        script = 5 * [
            (encoded("SET", key, 1), "OK"),
            (encoded("INCR", key), 2),
            (encoded("MULTI"), "OK"),
            (encoded("INCRBY", key, 3), "QUEUED"),
            (encoded("EXEC"), [5]),
            (encoded("SET", key, value), "OK"),
            (encoded("INCR", key), "ERR value is not an integer or out of range"),
            (encoded("GET", key), value),
        ]
        for data, _ in script:
            start = data.rfind(b"*")
            cuts = rng.choice([[], [], [rng.randrange(len(data))], [start, -2]])
            for begin, end in zip([0, *cuts], [*cuts, None], strict=True):
                redis.writer.write(data[begin:end])
                await asyncio.sleep(rng.choice([0, 0.001, 0.01]))
        assert [await redis.read() for _ in script] == [reply for _, reply in script]
        redis.writer.write(encoded("INCR", "leavers"))
        redis.writer.close()

    async def scenario():
        async with serving(tmp_path) as cluster:
            await asyncio.gather(*(converse(cluster, key) for key in range(6)))
            await until(lambda: not cluster.server().connections)
            assert not cluster.server().disconnects
            assert cluster.server().commands["set"] == 60

    run_for_real(scenario(), 60)
