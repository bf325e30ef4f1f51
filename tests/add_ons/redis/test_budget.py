"""No command, script or transaction gets past the limits on memory and CPU time."""

import asyncio
import os
import resource
import subprocess
import sys
from itertools import count
from pathlib import Path

import pytest

from dynamo_ray.add_ons.redis import session, store
from dynamo_ray.add_ons.redis.logic import budget
from dynamo_ray.add_ons.redis.lua import workers
from dynamo_ray.add_ons.redis.lua.messages import Exit
from tests.add_ons.redis.harness import CACHE, Error, RedisClient, request, serving
from tests.support.loopback import HOST, run

MIB = 2**20
MAX_GROWTH_BYTES, MAX_CPU_S, MAX_BLOCKED_S = 800 * MIB, 10, 3


def transaction(*commands):
    return [("MULTI",), *commands, ("EXEC",)]


def script(source, key="big0"):
    return "EVAL", source, 1, key


SAME_STRING = "local s, t = ('x'):rep(1e6), {} for i = 1, 2500 do t[i] = s end "
SLOW_PATTERNS = [b"[\0-\xff]" * 1600 + b"%d" % n for n in range(100)]
# Unchecked, each would take gigabytes or minutes. The last reply must be an error.
REFUSED = {
    "copies on many keys": transaction(*[("GETRANGE", f"big{n}", 1, -1) for n in range(12)] * 250),
    "arguments of a script": [script(SAME_STRING + "return redis.call('del', unpack(t))")],
    "LCS": transaction(*[("LCS", "a", "b", "LEN")] * 2000),
    "one key many times": [("MGET", *["big0"] * 5000)],
    "replies inside a script": [
        script("local t = {} for i = 1, 5000 do t[i] = KEYS[1] end redis.call('mget', unpack(t))")
    ],
    "copies after WATCH": [("WATCH", "big0"), *transaction(*[("GETRANGE", "big0", 1, -1)] * 5000)],
    "bits": transaction(*[("BITPOS", f"big{n}", 1) for n in range(12)] * 2000),
    "writes": transaction(*[("SETRANGE", f"big{n}", 9, "x") for n in range(12)] * 4000),
    "replies of scripts": transaction(*[("EVAL", "return ('x'):rep(2^24)", 0)] * 300),
    "backtracking": [script("return ('a'):rep(99):find(('a*'):rep(20) .. 'b')")],
    "JSON": [script(SAME_STRING + "return cjson.encode(t)")],
    "commands without keys": transaction(*[("COMMAND",)] * 10_000),
    "one large reply without keys": [("COMMAND", "INFO", *["get"] * 400_000)],
    "patterns": transaction(*[("CONFIG", "GET", *SLOW_PATTERNS[:64])] * 20),
    "matching": [("KEYS", b"*" + b"[ab]" * 500 + b"c*")],
}
QUICK = "copies on many keys", "arguments of a script", "LCS", "backtracking"
# These are within the limits one by one, so other clients must get their turn between them.
PIPELINES = {
    "pipeline of LCS": [("LCS", "a", "b", "LEN")] * 100,
    "pipeline of patterns": [("CONFIG", "GET", pattern) for pattern in SLOW_PATTERNS],
}


class Capped:
    """A cluster in a process of its own, which the kernel ends if it exceeds the caps."""

    def __init__(self, process, consistency):
        self.pid, self.consistency = process.pid, consistency
        self._port, self._token = process.stdout.readline().split()

    async def redis(self):
        client = RedisClient(*await asyncio.open_connection(HOST, int(self._port)))
        assert await client("AUTH", self._token) == "OK"
        return client

    def cpu_s(self):
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK")

    def cap(self, cpu_s):
        size = int(Path(f"/proc/{self.pid}/statm").read_text().split()[0]) * resource.getpagesize()
        resource.prlimit(self.pid, resource.RLIMIT_AS, (size + MAX_GROWTH_BYTES, -1))
        resource.prlimit(self.pid, resource.RLIMIT_CPU, (int(self.cpu_s()) + cpu_s, -1))

    async def fill(self):
        redis = await self.redis()
        values = {f"big{n}": bytes(MIB) for n in range(12)}
        values |= {"a": b"ab" * 8192, "b": b"bba" * 5461}
        values |= {b"a" * 1020 + b"%d" % n: b"" for n in range(2000)}
        lines = [request("SET", *pair) for pair in values.items()]
        for group in [*lines[:14], *(b"".join(lines[at : at + 50]) for at in range(14, 2014, 50))]:
            for _ in range(20):  # a busy machine may miss a time-out
                redis.writer.write(group)
                if {await redis.read() for _ in range(group.count(b"SET"))} == {"OK"}:
                    break
        redis.writer.close()

    async def last_reply(self, commands, cpu_s=MAX_CPU_S):
        """Send commands, and check that PING is answered meanwhile. Return the last reply."""
        redis, other = await self.redis(), await self.redis()
        self.cap(cpu_s)
        redis.writer.write(b"".join(request(*words) for words in commands))

        async def read_all():
            return [await redis.read() for _ in commands][-1]

        reading = asyncio.create_task(read_all())
        while not reading.done():
            before_s = self.cpu_s()
            assert await other("PING") == "PONG"
            assert self.cpu_s() - before_s < MAX_BLOCKED_S
            await asyncio.sleep(0.02)
        for client in (redis, other):
            client.writer.close()
        return reading.result()


@pytest.fixture(scope="module", params=["strict", pytest.param("per_key", marks=pytest.mark.slow)])
def capped(request, tmp_path_factory):
    if sys.platform != "linux":
        pytest.skip("the caps need Linux")
    command = [sys.executable, "-m", "tests.add_ons.redis.capped", tmp_path_factory.mktemp("nodes")]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(
        [*command, request.param], cwd=Path(__file__).parents[3], **pipes
    ) as process:
        try:
            cluster = Capped(process, request.param)
            asyncio.run(cluster.fill())
            yield cluster
        finally:
            process.kill()


@pytest.mark.extended
@pytest.mark.parametrize(
    "name", [pytest.param(one, marks=() if one in QUICK else pytest.mark.slow) for one in REFUSED]
)
def test_costly_input_is_refused_in_bounded_memory_while_ping_is_answered(capped, name):
    reply = asyncio.run(capped.last_reply(REFUSED[name]))
    reply = reply[-1] if name == "replies of scripts" and isinstance(reply, list) else reply
    is_cross_slot = (name, capped.consistency) == ("writes", "strict")
    causes = ["CROSSSLOT"] if is_cross_slot else ["MiB", "CPU time"]
    assert isinstance(reply, Error) and any(one in reply for one in causes), str(reply)[:200]


@pytest.mark.slow
@pytest.mark.parametrize("name", PIPELINES)
def test_slow_pipeline_completes_without_blocking_a_concurrent_ping(capped, name):
    # No limit applies to a pipeline as a whole, so its time depends on the machine.
    assert not isinstance(asyncio.run(capped.last_reply(PIPELINES[name], cpu_s=100)), Error)


def test_transaction_out_of_cpu_time_reports_an_unknown_outcome_only_if_partly_applied(tmp_path):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis, ticks = await cluster.redis(), count()
            await redis("SET a v")
            cluster.server().store.budgets.clock = lambda: next(ticks) / 100
            appends = ["APPEND a v"] * 60
            for first in ("PING", "WATCH a"):
                *_, reply = await redis.pipeline(first, "MULTI", *appends, "EXEC")
                assert reply.code == "ERR" and "CPU time, so it had no effect" in reply
                assert await redis("GET a") == b"v"
            *_, reply = await redis.pipeline("MULTI", "SET b 1", *appends, "EXEC")
            assert reply.code == "UNKNOWN"
            assert await redis("MGET a b") == [b"v", b"1"]
            assert cluster.server().store.budgets.held_bytes == 0

    run(scenario())


def test_many_connections_together_cannot_block_the_event_loop(tmp_path, monkeypatch):
    monkeypatch.setattr(budget, "MAX_CPU_S", 0.4)

    async def scenario():
        async with serving(tmp_path) as cluster:
            clients = [await cluster.redis() for _ in range(8)]
            digest = await clients[0]("SCRIPT LOAD", "while true do end")
            for connection in cluster.server().connections:
                connection.data_received(request("EVALSHA", digest, 1, "k"))
            codes = sorted([(await client.read()).code for client in clients])
            assert codes == ["ERR"] + ["OVERLOADED"] * 7
            assert await clients[0]("EVAL 'return 1' 0") == 1

    run(scenario())


MEDIUM = {
    "script": ("EVAL", "return 1", 1, "a"),
    "large value": ("BITCOUNT", "large"),
    "LCS": ("LCS", "a", "a"),
    "pattern": ("CONFIG", "GET", "*"),
    "listing": ("KEYS", "*"),
    "table": ("COMMAND",),
    "connections": ("CLIENT", "LIST"),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", MEDIUM)
def test_short_commands_count_toward_the_time_limit_of_a_loop_iteration(
    tmp_path, monkeypatch, name
):
    monkeypatch.setattr(budget, "MAX_CPU_S", 0.05)

    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            *clients, quick = [await cluster.redis() for _ in range(41)]
            await quick("MSET a v large", bytes(50_000))
            await quick(*MEDIUM[name])
            server, ticks = cluster.server(), count()
            server.store.budgets.clock = lambda: next(ticks) * 0.0019
            for connection in list(server.connections)[:-1]:
                connection.data_received(request(*MEDIUM[name]))
            assert await quick.pipeline("PING", "GET a") == ["PONG", b"v"]
            replies = [await client.read() for client in clients]
            assert {one.code for one in replies if isinstance(one, Error)} == {"OVERLOADED"}
            assert not isinstance(await quick(*MEDIUM[name]), Error)

    run(scenario())


@pytest.mark.parametrize("are_new", [True, False], ids=["backlog", "the same ones again"])
def test_burst_of_200_commands_triggers_load_shedding_from_200_connections_but_not_from_40(
    tmp_path, are_new
):
    async def scenario():
        async with serving(tmp_path) as cluster:
            for _ in range(200):
                await cluster.redis()
            server = cluster.server()
            server.store.budgets.clock = lambda: server.commands["config"] * 0.01
            connections = list(server.connections)
            for at in range(0, 200, 40):
                for connection in connections[at * are_new :][:40]:
                    connection.data_received(request("CONFIG", "GET", "save"))
                await asyncio.sleep(0)
            assert bool(server.errors["OVERLOADED"]) == are_new

    run(scenario())


def test_input_is_postponed_once_a_loop_iteration_has_used_its_time(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            clients = [await cluster.redis() for _ in range(20)]
            server = cluster.server()
            server.store.budgets.clock = lambda: server.commands["echo"] * 0.03
            for connection in server.connections:
                connection.data_received(request("ECHO", "x" * 1000))
            assert server.commands["echo"] == 4
            assert [await client.read() for client in clients] == [b"x" * 1000] * 20

    run(scenario())


@pytest.mark.parametrize("keys", [1, 300])
def test_round_trips_to_the_lua_process_do_not_exhaust_a_transactions_time_limit(
    tmp_path, monkeypatch, keys
):
    monkeypatch.setattr(budget, "MAX_CPU_S", 0.005)
    monkeypatch.setattr(budget, "MAX_ROUND_TRIPS_S", 0.05 if keys == 1 else 0.02)
    done = [Exit.DONE, 1, None, 140e-6]

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            monkeypatch.setattr(workers, "ask", lambda *_: done)
            for number, is_allowed in [(300, True), (600, keys > 1)]:
                lines = [f"EVAL_RO 'return 1' 1 k{n % (2 * keys - 1)}" for n in range(number)]
                *_, reply = await redis.pipeline("MULTI", *lines, "EXEC")
                assert (reply == [1] * number) == is_allowed

    run(scenario())


@pytest.mark.extended
def test_command_retried_after_a_conflict_counts_once_toward_the_memory_limit(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(budget, "MAX_BYTES", 15_000)

    async def swap(redis):
        return [await redis("GETSET a", "v" * 4000) for _ in range(30)]

    async def scenario():
        async with serving(tmp_path) as cluster:
            clients = [await cluster.redis(name) for name in ("c1", "c2")]
            for replies in await asyncio.gather(*map(swap, clients)):
                assert not any(isinstance(reply, Error) for reply in replies)

    run(scenario())


def test_values_that_wait_to_be_written_count_toward_the_memory_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(budget, "CROWDED", [(500_000, 100_000)])

    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis = await cluster.redis()
            lines = [f"SETRANGE k{n} 100000 x" for n in range(10)]
            *_, reply = await redis.pipeline("MULTI", *lines, "EXEC")
            assert reply.code == "UNKNOWN" and await redis("DBSIZE") == 4
            monkeypatch.setattr(store, "KEYS_AT_ONCE", 4)
            *_, reply = await redis.pipeline("MULTI", *lines, "EXEC")
            assert reply == [100_001] * 10
            assert cluster.server().store.budgets.held_bytes == 0

    run(scenario())


@pytest.mark.extended
def test_large_reply_is_refused_if_it_exceeds_the_memory_budget_of_all_connections(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(budget, "CROWDED", [(9000, 2000)])

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            await redis("SET a", "v" * 1000)
            assert (await redis("MGET", *["a"] * 7)).code == "OVERLOADED"
            assert len(await redis("MGET", *["a"] * 6)) == 6
            await redis.pipeline("KEYS *", "COMMAND", "COPY a b", "EVAL 'return 1' 0", "FLUSHDB")
            assert cluster.server().store.budgets.held_bytes == 0

    run(scenario())


@pytest.mark.parametrize("slow", ["COMMAND", "INFO", "CONFIG GET *", "CLIENT LIST", "LCS a b"])
def test_too_many_slow_commands_are_refused_before_any_runs(tmp_path, monkeypatch, slow):
    monkeypatch.setattr(session, "MAX_SLOW_COMMANDS", 2)

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            *_, third, last = await redis.pipeline("MULTI", "SET a 1", slow, slow, slow, "EXEC")
            assert (third.code, last.code, await redis("GET a")) == ("ERR", "EXECABORT", None)
            assert len((await redis.pipeline("MULTI", "PING", slow, slow, "EXEC"))[-1]) == 3

    run(scenario())


def test_a_transaction_gets_more_time_only_for_commands_that_have_run():
    now = 0.0
    one = budget.Budget(budget.Budgets(lambda: now, lambda _: None))
    one.extend(100_000)
    with one:
        for _ in range(1000):
            one.hold(1)
        now = budget.MAX_CPU_S + 100_000 * budget.PLAN_S + 999 * budget.COMMAND_S
        one.check()
        now += 2 * budget.COMMAND_S
        with pytest.raises(budget.OverBudget):
            one.check()


def test_process_that_got_the_id_of_an_ended_fork_server_is_not_killed():
    server = workers.ForkServer()
    server.close()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as other:
        server._process.pid = other.pid
        server.close()
    assert other.returncode == 0
