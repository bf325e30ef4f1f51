"""The read-only token, at coordinators, nodes and the Redis port."""

import asyncio
from contextlib import closing

import pytest

import dynamo_ray
from dynamo_ray.add_ons.redis.commands.table import COMMANDS
from dynamo_ray.admin.repair import repair
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.exact import ClientExact, Kind
from dynamo_ray.core.messages.kinds import COPIED, COPY, REPAIR
from dynamo_ray.core.messages.read_only import ONLY_READS, only_reads
from dynamo_ray.errors import BadRequestError, ReadOnlyTokenError
from dynamo_ray.server import member_server
from dynamo_ray.wire.errors import RefusedError
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import (
    CLIENT,
    PEER,
    Credentials,
    client_credentials,
    client_token,
    read_only_token,
)
from tests.add_ons.redis.harness import serving
from tests.support.loopback import in_both_ways, run, run_for_real


def reading(cluster):
    return client_credentials(read_only_token(cluster.token))


@in_both_ways
def test_a_reader_reads_and_each_write_is_refused_once(tmp_path, run, monkeypatch):
    verdicts = []

    def recording(*request):
        verdicts.append(only_reads(*request))
        return verdicts[-1]

    monkeypatch.setattr(member_server, "only_reads", recording)

    async def scenario():
        async with serving(tmp_path) as cluster:
            full = await cluster.connect()
            await full.put("k", b"1")
            await full.exact.first_seen(["b"])
            written = await full.exact.put("k", b"1")
            with closing(Session(cluster.addresses, reading(cluster))) as session:
                await session.open(5)
                reader = AsyncClient(session)
                traced = reader.with_options(trace=lambda _: None)
                for write in (
                    lambda: reader.put("k", b"2"),
                    lambda: traced.put("k", b"2"),
                    lambda: reader.delete("k"),
                    lambda: reader.exact.put("k", b"2"),
                    lambda: traced.exact.put("k", b"2"),
                    lambda: reader.exact.add("k"),
                    lambda: reader.exact.renew("k", 5),
                    lambda: reader.exact.delete("k"),
                    lambda: reader.exact.lock("lock").__aenter__(),
                    lambda: reader.exact.first_seen(["a"]),
                    lambda: reader.shared_set("set").add("a"),
                ):
                    verdicts.clear()
                    with pytest.raises(ReadOnlyTokenError, match="read-only"):
                        await write()
                    assert verdicts.count(False) == 1
                with pytest.raises(ReadOnlyTokenError):
                    await repair(session, reading(cluster))
                for one in (reader, traced):
                    assert (await one.get("k")).value == (await one.exact.get("k")).value == b"1"
                assert [key async for key in reader.keys("k")] == [b"k"]
                waiting = asyncio.create_task(reader.exact.wait("k", after=written.version))
                await full.exact.put("k", b"3")
                assert (await waiting).value == b"3"

    run(scenario())


def test_members_refuse_other_requests_and_other_roles(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            for server in (cluster.coordinators["c1"], cluster.nodes["n1"]):
                address = server.record.host, server.record.port
                for role in (CLIENT, PEER):
                    with pytest.raises(RefusedError):
                        await connect(*address, Credentials(role, reading(cluster).key))
                connection = await connect(*address, reading(cluster))
                for request in ((REPAIR, (0, True)), (COPY, (0, b"")), (250, ()), (60, ())):
                    assert (await connection.request(*request, 5))[1] == [*to_fields(ONLY_READS)]
            assert (await connection.request(COPY, (0, b"", None, b""), 5))[0] == COPIED

    run(scenario())


def test_a_write_among_exact_gets_is_no_read():
    columns = [Kind.GET, Kind.PUT], [None, b"v"], [None, None], [0, 0], [b"", bytes(16)]
    mixed = ClientExact([b"a", b"b"], [*map(int, columns[0])], *columns[1:])
    assert not only_reads(mixed.KIND, [0, *to_fields(mixed)])


@pytest.mark.parametrize("option", [{"coordination": "client"}, {"transport": "ray"}])
def test_ways_that_need_full_access_do_not_take_the_token(option):
    with pytest.raises(BadRequestError, match="read-only"):
        dynamo_ray.connect("carts", token=read_only_token(client_token(bytes(32))), **option)


@pytest.mark.extended
def test_the_redis_port_refuses_a_readers_writes(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            assert await redis("SET k 1") == "OK"
            assert await redis("AUTH", read_only_token(cluster.token)) == "OK"
            for one in COMMANDS.values():
                if one.writes and not one.name.startswith("eval"):
                    words = ["k", *"11111"][: abs(one.arity) - 1]
                    assert str(await redis(one.name, *words)).startswith("NOPERM"), one.name
            assert (await redis.pipeline("MULTI", "SET k 2", "EXEC"))[2].code == "EXECABORT"
            assert (await redis.pipeline("MULTI", "GET k", "EXEC"))[2] == [b"1"]
            assert "read-only" in await redis("EVAL", "return redis.call('set','k',2)", 1, "k")
            assert (await redis("SCRIPT FLUSH")).code == "NOPERM"
            digest = await redis("SCRIPT LOAD", "return redis.call('get', KEYS[1])")
            assert await redis("EVALSHA", digest, 1, "k") == await redis("GET k") == b"1"
            assert (await (await cluster.redis("c2"))("EVALSHA", digest, 1, "k")).code == "NOSCRIPT"

    run_for_real(scenario())
