"""The limits of the Redis server: endless input, many connections, slow readers, lost clients."""

import asyncio
import gc
import logging
import random
import socket
import tracemalloc
import weakref

import pytest

from dynamo_ray.add_ons.redis import connection as connections
from dynamo_ray.add_ons.redis import server as servers
from dynamo_ray.add_ons.redis.commands.plans import Plan
from dynamo_ray.add_ons.redis.dispatch import Dispatcher
from tests.add_ons.redis.harness import CACHE, request, serving
from tests.support.loopback import in_both_ways, run, run_for_real, until

KIB, MIB = 1024, 1024 * 1024
VALUE = b"v" * 10_000


@pytest.fixture(autouse=True)
def _no_error_is_logged(caplog):
    yield
    assert not [one for one in caplog.get_records("call") if one.levelno >= logging.ERROR]


async def is_closed(client):
    try:
        return await asyncio.wait_for(client.reader.read(1), 20) == b""
    except ConnectionResetError:
        return True


async def send(client, chunk, count):
    for _ in range(count):
        client.writer.write(chunk)
        await client.writer.drain()


def record_buffers(server):
    """Return a list that collects the server's buffered bytes after every change."""
    totals, on_memory = [0], server.on_memory

    def recording(connection, size):
        on_memory(connection, size)
        totals.append(server._buffered_bytes)

    server.on_memory = recording
    return totals


# ---- endless and damaged input


def test_a_value_of_100_mb_is_refused_and_the_connection_stays_usable(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            client, totals = await cluster.redis(), record_buffers(cluster.server())
            client.writer.write(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$100000000\r\n")
            await send(client, b"x" * 100_000, 1000)
            client.writer.write(b"\r\n")
            assert "the command exceeds 32 MiB" in await client.read()
            assert await client.pipeline("GET k", "SET k v") == [None, "OK"]
            assert max(totals) < MIB

    run(scenario())


def test_a_command_that_is_too_large_fails_its_transaction(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            cluster.server().max_command_bytes = 5000
            client = await cluster.redis()
            assert await client.pipeline("MULTI", "SET k 1") == ["OK", "QUEUED"]
            assert (await client("SET k", VALUE)).code == "ERR"
            assert (await client("EXEC")).code == "EXECABORT"
            replies = await client.pipeline("MULTI", *["INCR k"] * 100, "EXEC", "GET k")
            assert any("a transaction holds up to" in reply for reply in replies[:-2])
            assert (replies[-2].code, replies[-1]) == ("EXECABORT", None)

    run(scenario())


@pytest.mark.extended
@in_both_ways
def test_a_client_that_is_still_sending_gets_the_protocol_error(tmp_path, run):
    cases = [
        (b"", True, "too big inline request"),
        (b"*", True, "too big mbulk count string"),
        (b"*1\r\n$600000000\r\n", True, "invalid bulk length"),
        (b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$100000000\r\n", False, "unauthenticated bulk length"),
        (b"*2147483647\r\n", False, "unauthenticated multibulk length"),
    ]

    async def attempt(cluster, start, logs_in, error):
        client = await cluster.redis(logs_in=logs_in)
        client.writer.write(request("GET", "k") + start)
        await send(client, b"1" * 128 * KIB, 64)
        first = await client.read()
        assert first is None if logs_in else first.code == "NOAUTH"
        assert await client.read() == f"ERR Protocol error: {error}"
        assert await is_closed(client)

    async def scenario():
        async with serving(tmp_path) as cluster:
            totals = record_buffers(cluster.server())
            for case in cases:
                await attempt(cluster, *case)
            assert cluster.server().disconnects == {"protocol_error": len(cases)}
            assert max(totals) < 2 * MIB

    run(scenario())


@pytest.mark.extended
def test_input_after_a_protocol_error_is_discarded_for_a_limited_time(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            client = await cluster.redis()
            client.writer.write(b"*x\r\n")
            for _ in range(int(10 * connections.LINGER_S) + 10):
                await asyncio.sleep(0.1)
                client.writer.write(request("SET", "k", "v"))
            assert not cluster.server().connections
            assert await (await cluster.redis())("GET k") is None

    run(scenario())


@pytest.mark.extended
def test_malformed_client_input_leaves_the_server_usable(tmp_path):
    lines = ["MULTI", "SET k 1 EX 9", "EXEC", "WATCH k", "INCR k", "MGET k l", "SCAN 0", "HELLO 3"]

    async def scenario():
        rng = random.Random(3)
        async with serving(tmp_path) as cluster:
            for _ in range(150):
                data = bytearray().join(request(*one.split()) for one in rng.choices(lines, k=8))
                for _ in range(rng.randint(1, 4)):
                    data[rng.randrange(len(data))] = rng.choice(b"\r\n$*-019\xff\0")
                (await cluster.redis()).writer.write(data)
            await asyncio.sleep(1)
            assert await (await cluster.redis()).pipeline("SET k v", "GET k") == ["OK", b"v"]

    run(scenario())


@pytest.mark.parametrize("piece", [b"\n", b"PING\r\n", b"PING" + b" a" * 2000 + b"\n"], ids=len)
def test_large_input_is_parsed_in_steps_so_that_it_does_not_block_the_event_loop(tmp_path, piece):
    async def scenario():
        async with serving(tmp_path) as cluster:
            await cluster.redis()
            (connection,) = cluster.server().connections
            connection.data_received(piece * (60_000 // len(piece)))
            assert connection._pipeline.parser.unparsed_bytes > 50_000
            connection.abort()

    run(scenario())


# ---- many connections


@pytest.mark.extended
def test_thousands_of_idle_connections_take_little_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(connections, "AUTH_S", 1.0)

    async def scenario():
        async with serving(tmp_path) as cluster:
            clients = await asyncio.gather(*(cluster.redis() for _ in range(1900)))
            tracemalloc.start()
            try:
                clients += await asyncio.gather(*(cluster.redis() for _ in range(100)))
                snapshot = tracemalloc.take_snapshot()
            finally:
                tracemalloc.stop()
            own = snapshot.filter_traces([tracemalloc.Filter(True, "*/dynamo_ray/add_ons/redis/*")])
            assert 100 < sum(trace.size for trace in own.traces) / 100 < 2 * KIB
            await asyncio.sleep(connections.AUTH_S + 5)
            counts = await asyncio.gather(*(client("INCR k") for client in clients))
            assert sorted(counts) == list(range(1, 2001))

    run(scenario())


@in_both_ways
def test_client_over_the_connection_limit_gets_an_error_and_is_disconnected(tmp_path, run):
    async def scenario():
        async with serving(tmp_path) as cluster:
            server = cluster.server()
            server.max_connections = 5
            clients = [await cluster.redis() for _ in range(5)]
            late = await cluster.redis(logs_in=False)
            assert await late.read() == "ERR max number of clients reached"
            assert await is_closed(late)
            assert [await client("PING") for client in clients] == ["PONG"] * 5
            clients[0].writer.close()
            await until(lambda: len(server.connections) == 4)
            assert await (await cluster.redis())("PING") == "PONG"

    run(scenario())


def test_connections_without_a_password_do_not_lock_clients_out(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            cluster.server().max_connections = 10
            clients = []
            for _ in range(8):
                await asyncio.gather(*(cluster.redis(logs_in=False) for _ in range(30)))
                clients.append(await cluster.redis())
            assert [await client("PING") for client in clients] == ["PONG"] * 8
            assert len(cluster.server().connections) == 10

    run(scenario())


@pytest.mark.extended
def test_authentication_deadline_applies_to_new_connections_and_after_the_reset_command(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(connections, "AUTH_S", 5.0)

    async def scenario():
        async with serving(tmp_path) as cluster:
            client, stranger = await cluster.redis(), await cluster.redis(logs_in=False)
            for _ in range(4):
                await asyncio.sleep(1)
                assert (await stranger("AUTH wrong")).code == "WRONGPASS"
            await asyncio.sleep(2)
            assert stranger.reader.at_eof()
            assert await client("RESET") == "RESET"
            await asyncio.sleep(2)
            assert await client("AUTH", cluster.token) == "OK"
            assert await client("RESET") == "RESET"
            assert await is_closed(client)
            assert cluster.server().disconnects == {"no_password": 2}

    run(scenario())


def test_unauthenticated_client_is_disconnected_if_it_reads_no_replies(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            stranger = await cluster.redis(logs_in=False)
            stranger.writer.transport.pause_reading()
            stranger.writer.write(b"a\n" * 10_000)
            await until(lambda: cluster.server().disconnects == {"no_password": 1}, 1)

    run(scenario())


# ---- slow readers


@pytest.mark.extended
def test_a_slow_reader_gets_every_reply_and_little_is_buffered(tmp_path, monkeypatch):
    monkeypatch.setattr(connections, "STUCK_S", 2.0)
    monkeypatch.setattr(connections, "BLOCKED_INPUT_BYTES", KIB)

    async def scenario():
        async with serving(tmp_path) as cluster:
            slow, other = await cluster.redis(), await cluster.redis()
            await other("SET k", VALUE * 5)
            totals = record_buffers(cluster.server())
            slow.writer.write((request("GET", "k") + request("INCR", "n")) * 300)
            for count in range(1, 301):
                assert (await slow.read(), await slow.read()) == (VALUE * 5, count)
                assert int(await other("GET n")) < count + 50
                await asyncio.sleep(0.03)
            assert 0 < max(totals) < 2 * MIB

    run(scenario())


@pytest.mark.extended
def test_a_client_that_sends_and_never_reads_is_closed(tmp_path, monkeypatch):
    monkeypatch.setattr(connections, "BLOCKED_INPUT_BYTES", MIB)
    monkeypatch.setattr(connections, "STUCK_S", 5.0)

    async def scenario():
        async with serving(tmp_path) as cluster:
            server = cluster.server()
            deaf, resting, other = [await cluster.redis() for _ in range(3)]
            await other("SET k", VALUE)
            totals = record_buffers(server)
            resting.writer.write(request("GET", "k") * 100)
            sending = asyncio.create_task(send(deaf, request("GET", "k") * 1000, 1000))
            while not server.disconnects:
                assert await other("GET k") == VALUE
                await asyncio.sleep(0.5)
            assert server.disconnects == {"slow_reader": 1}
            assert MIB < max(totals) < 4 * MIB
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)
            assert [await resting.read() for _ in range(100)] == [VALUE] * 100

    run(scenario(), 60)


@pytest.mark.extended
@in_both_ways
def test_a_large_pipeline_can_be_sent_before_any_reply_is_read(tmp_path, run):
    async def scenario():
        async with serving(tmp_path) as cluster:
            client = await cluster.redis()
            client.writer.transport.pause_reading()
            both = request("ECHO", VALUE * 50) + request("INCR", "n")
            await asyncio.wait_for(send(client, both, 60), 60)
            assert cluster.server()._buffered_bytes > 4 * MIB
            client.writer.transport.resume_reading()
            for count in range(1, 61):
                assert (await client.read(), await client.read()) == (VALUE * 50, count)
            await until(lambda: cluster.server()._buffered_bytes == 0)

    run(scenario())


def test_input_is_not_read_ahead_while_commands_wait_for_the_nodes(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            client, totals = await cluster.redis(), record_buffers(cluster.server())
            await send(client, request("SET", "k", VALUE), 1000)
            assert [await client.read() for _ in range(1000)] == ["OK"] * 1000
            assert max(totals) < MIB

    run(scenario())


HOARDS = {
    "incomplete commands": b"*2\r\n$4\r\nECHO\r\n$600000\r\n" + b"x" * 500_000,
    "transactions": request("MULTI") + request("SET", "t", VALUE) * 50,
    "replies": request("MGET", *["k"] * 100),
    "commands in flight": request("SET", "t", VALUE * 50),
    "transactions in flight": request("MULTI") + request("SET", "t", VALUE) * 50 + b"EXEC\n",
}


@pytest.mark.extended
@pytest.mark.parametrize("what", HOARDS)
def test_connections_that_together_buffer_too_much_are_closed(tmp_path, monkeypatch, what):
    monkeypatch.setattr(servers, "MAX_BUFFERED_BYTES", 2 * MIB)

    async def scenario():
        async with serving(tmp_path) as cluster:
            server, other = cluster.server(), await cluster.redis()
            await other("SET k", VALUE)
            totals = record_buffers(server)
            for name in cluster.nodes if "in flight" in what else ():
                cluster.hang(name)
            for _ in range(10):
                hoarder = await cluster.redis()
                hoarder.writer.transport.pause_reading()
                hoarder.writer.write(HOARDS[what])
                await asyncio.sleep(0.02)
            assert 6 <= server.disconnects["memory"] <= 8
            assert max(totals) <= 2 * MIB
            for name in cluster.nodes:
                cluster.wake(name)
            assert await other("GET k") == VALUE

    run(scenario())


def test_unauthenticated_connections_are_closed_first_when_buffers_are_full(tmp_path, monkeypatch):
    monkeypatch.setattr(servers, "MAX_BUFFERED_BYTES", MIB)

    async def scenario():
        async with serving(tmp_path) as cluster:
            client, command = await cluster.redis(), request("SET", "k", VALUE * 50)
            client.writer.write(command[:-1])
            for _ in range(60):
                stranger = await cluster.redis(logs_in=False)
                stranger.writer.write(request(b"x" * 16_380)[:-1])
            await asyncio.sleep(0.1)
            assert cluster.server().disconnects["memory"] > 10
            client.writer.write(command[-1:])
            assert await client.read() == "OK"

    run(scenario())


# ---- clients that leave


@pytest.mark.extended
def test_a_half_closed_connection_gets_all_its_replies(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            client = await cluster.redis()
            both = request("ECHO", VALUE * 5) + request("INCR", "n")
            client.writer.write(both * 200 + request("DBSIZE") + request("DEL", "n")[:-1])
            client.writer.write_eof()
            await client.writer.drain()
            for count in range(1, 201):
                assert (await client.read(), await client.read()) == (VALUE * 5, count)
            assert await client.read() == 1
            assert await is_closed(client)
            assert await (await cluster.redis())("GET n") == b"200"

    run_for_real(scenario())


@pytest.mark.extended
@in_both_ways
def test_a_client_that_disconnects_at_any_point_leaves_nothing_behind(tmp_path, run):
    lines = ["WATCH k", "MULTI", "INCR k", "EXEC", "KEYS *", "MGET big big big", "INCR k", "GET k"]
    data = b"".join(request(*line.split()) for line in lines) + request("SET", "k", 1) + b"*x\r\n"

    async def disconnect(cluster, rng, seen):
        client = await cluster.redis()
        seen.update(cluster.server().connections)
        client.writer.transport.pause_reading()
        client.writer.write(data[: rng.randint(0, len(data) + 20)])
        await asyncio.sleep(rng.choice([0, 0.001, 0.01, 0.1]))
        client.writer.transport.abort()

    async def scenario():
        async with serving(tmp_path) as cluster:
            server, seen, rng = cluster.server(), weakref.WeakSet(), random.Random(4)
            assert await (await cluster.redis("c2"))("SET big", VALUE * 20) == "OK"
            await asyncio.gather(*(disconnect(cluster, rng, seen) for _ in range(100)))
            await until(lambda: not server.connections)
            await asyncio.sleep(2 * connections.QUIET_S)
            await until(lambda: not server.store._scheduler._writers)
            assert (server._buffered, server._buffered_bytes) == ({}, 0)
            cluster.opened.clear()
            await until(lambda: gc.collect() is None or not seen, 3)

    run(scenario())


def test_disconnect_cancels_a_key_listing_but_lets_a_flush_finish(tmp_path):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            other = await cluster.redis("c2")
            await other("SET k v")
            for command, is_cancelled in [("KEYS *", True), ("FLUSHALL", False)]:
                await cluster.redis()
                (connection,) = cluster.server().connections
                connection.data_received(request(*command.split()))
                task = connection._pipeline._task
                connection.abort()
                await until(task.done)
                assert task.cancelled() == is_cancelled
            assert await other("GET k") is None

    run(scenario())


@pytest.mark.parametrize("commands", [b"GET bug\n", b"GET bug\nGET k\n", b"GET k\nECHO bug\n"])
def test_internal_error_never_pairs_later_replies_with_the_wrong_commands(
    tmp_path, monkeypatch, caplog, commands
):
    execute = Dispatcher.execute

    def with_bug(session, words):
        if words == [b"GET", b"bug"]:
            return Plan(execute(session, words).steps, lambda _: 1 / 0)
        return 1 / 0 if b"bug" in words else execute(session, words)

    async def scenario():
        async with serving(tmp_path) as cluster:
            client = await cluster.redis()
            client.writer.write(commands)
            await asyncio.sleep(0.1)
            client.writer.write(b"PING\n")
            assert b"PONG" not in await asyncio.wait_for(client.reader.read(), 5)

    monkeypatch.setattr(Dispatcher, "execute", with_bug)
    run(scenario())
    assert "ZeroDivisionError" in caplog.text
    caplog.clear()


@pytest.mark.extended
@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_keepalive_detects_clients_whose_machine_has_disappeared(tmp_path, loop):
    async def scenario():
        async with serving(tmp_path) as cluster:
            await cluster.redis()
            (connection,) = cluster.server().connections
            accepted = connection._transport.get_extra_info("socket")
            assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)

    pytest.importorskip(loop).run(scenario())
