"""Tests that commands get the replies that Redis gives, or a refusal that says what to do."""

import ast
import asyncio
import re
from pathlib import Path

import pytest

from dynamo_ray.add_ons.redis import store
from dynamo_ray.add_ons.redis.commands import script_cache, scripts
from dynamo_ray.add_ons.redis.commands.refusals import REASONS, WRONG_DATABASE
from dynamo_ray.add_ons.redis.commands.table import COMMANDS
from dynamo_ray.add_ons.redis.plain_gets import MAX_GETS, keys_of_gets
from dynamo_ray.core.settings import PER_KEY, STRICT
from tests.add_ons.redis.harness import CACHE, Error, request, serving
from tests.support.loopback import run

ROOT = Path(__file__).parents[3]
_TEXT = Path(__file__).with_name("commands.txt").read_text("utf-8")
BLOCKS = {
    name: [line.split(" → ") for line in lines.splitlines()]
    for name, lines in re.findall(r"^\[(.+)\]\n((?:.+\n)+)", _TEXT, re.MULTILINE)
}


# With `strict`, these blocks are compared only up to their first write of several keys.
WITH_SEVERAL_KEYS = {
    *("several keys", "absolute expiry", "copy", "transactions", "the key space", "databases"),
    "databases in transactions and scripts",
}


async def mismatches(cluster, consistency: str, is_pipeline: bool, database: int) -> list[str]:
    found, redis = [], await cluster.redis()
    for name, block in BLOCKS.items():
        cluster.set_consistency(PER_KEY)
        assert await redis.pipeline("FLUSHALL", f"SELECT {database}") == ["OK", "OK"]
        cluster.set_consistency(consistency)
        lines = [line for line, _ in block]
        replies = await redis.pipeline(*lines) if is_pipeline else [await redis(x) for x in lines]
        for (line, wanted), reply in zip(block, replies, strict=True):
            is_refused = isinstance(reply, Error) and reply.code == "CROSSSLOT"
            if is_refused and consistency == STRICT and name in WITH_SEVERAL_KEYS:
                break
            if wanted.startswith("!"):
                is_right = isinstance(reply, Error) and reply.startswith(wanted[1:])
            else:
                is_right = reply == ast.literal_eval(wanted) and not isinstance(reply, Error)
            found += [] if is_right else [f"[{name}] {line} → {reply!r}, not {wanted}"]
    return found


# Alone, many commands run as shortcuts at the owners. In a pipeline they run on a cell.
@pytest.mark.extended
@pytest.mark.parametrize("is_pipeline", [False, True], ids=["one by one", "as a pipeline"])
@pytest.mark.parametrize("database", [0, 9])
@pytest.mark.parametrize("consistency", [STRICT, PER_KEY])
def test_replies_are_those_of_redis(tmp_path, is_pipeline, database, consistency):
    async def scenario():
        async with serving(tmp_path) as cluster:
            assert await mismatches(cluster, consistency, is_pipeline, database) == []

    assert len(BLOCKS) > 10
    run(scenario())


@pytest.mark.extended
def test_unsupported_command_is_refused_with_an_alternative_and_changes_nothing(tmp_path):
    refused = {
        "HSET a f v": "one key per field",
        "RENAME a b": "use GET, SET and DEL",
        "MSETNX b 1 c 2": "use SET with NX",
        "COPY a b DB 16": "from 0 to 15",
        "MOVE a 1": "use GET, SET and DEL",
        "WAIT 2 0": "give a timeout",
        "SWAPDB 0 1": "SELECT the other",
        "WATCH a b": "keep the data in one value",
        "EVAL 'return 1' 2 a b": "keep the data in one value",
        "EVAL \"return redis.call('set', 'b', 1)\" 1 a": "KEYS[1]",
        "JSON.SET a . 1": "no modules",
        "CLIENT TRACKING ON": "switch it off",
        "CONFIG SET maxmemory 1": "dynamo-ray start",
        "MEMORY DOCTOR": "use MEMORY with USAGE",
        f"DEL {'a ' * 100_001}": "split it",
        'SET "" v': "1 to 1024 bytes",
        f"MSET b 1 {'k' * 1025} 2": "1 to 1024 bytes",
        f"APPEND a {'v' * 2**20}": "limits.value_bytes=2MiB",
    }

    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis = await cluster.redis()
            await redis("SET a 1")
            for line, advice in refused.items():
                reply = await redis(line)
                assert isinstance(reply, Error) and advice in reply, line[:50]
            assert await redis.pipeline("KEYS *", "GET a") == [[b"a"], b"1"]

    run(scenario())


def test_connection_that_selected_a_missing_database_cannot_touch_database_0(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            assert "0 to 15" in (await redis.pipeline("SET a 1", "SELECT 16"))[1]
            for line in ("FLUSHDB", "GET a", "SET a 2", "MULTI", "EVAL 'return 1' 0"):
                assert await redis(line) == WRONG_DATABASE
            assert await redis.pipeline("PING", "SELECT 0", "GET a") == ["PONG", "OK", b"1"]

    run(scenario())


def test_script_that_uses_something_unsupported_has_no_effect_even_if_it_catches_errors(tmp_path):
    endings = [
        "redis.pcall('incr', KEYS[1] .. ':other')",
        "redis.pcall('publish', 'news', 1)",
        "redis.pcall('keys', '*')",
        "redis.pcall('setrange', KEYS[1], 2^20, 'x')",
        "pcall(function() return bit.band(1, 1) end)",
        "return {double = 1.5}",
    ]

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            for ending in endings:
                reply = await redis("EVAL", f"redis.call('incr', KEYS[1]) {ending}", 1, "a")
                assert reply.endswith("(the script had no effect)") and await redis("DBSIZE") == 0

    run(scenario())


def test_key_of_invalid_length_reads_as_absent(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            for key in ('""', "k" * 2000):
                lines = f"GET {key}", f"DEL {key}", f"EXPIRE {key} 5", f"KEYS {key}"
                assert [await redis(line) for line in lines] == [None, 0, 0, []]

    run(scenario())


def test_only_login_commands_work_without_the_password(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis(logs_in=False)
            for name in [*COMMANDS.keys() - {b"AUTH", b"QUIT", b"RESET"}, b"HSET"]:
                for count in range(4) if name != b"HELLO" else (0,):
                    assert (await redis(name.decode(), *["1"] * count)).code == "NOAUTH"
            for words in (["", ""], ["", cluster.token[:-1]], ["admin", cluster.token]):
                assert (await redis("AUTH", *filter(None, words[:1]), words[1])).code == "WRONGPASS"
            assert (await redis("HELLO 3 AUTH default wrong")).code == "WRONGPASS"
            assert (await redis("GET a")).code == "NOAUTH"
            assert (await redis("HELLO 3 AUTH default", cluster.token))[b"proto"] == 3
            assert await redis.pipeline("GET a", "RESET") == [None, "RESET"]
            assert (await redis("GET a")).code == "NOAUTH"

    run(scenario())


def test_each_protocol_version_has_its_own_encoding(tmp_path):
    lines = ["GET a", "CONFIG GET databases", "INFO cluster", "WATCH b", "SET b 1", "MULTI", "EXEC"]
    pair, text = b"$9\r\ndatabases\r\n$2\r\n16\r\n", b"# Cluster\r\ncluster_enabled:0\r\n\r\n"
    wanted = {
        2: b"$-1\r\n*2\r\n" + pair + b"$30\r\n" + text + b"+OK\r\n" * 3 + b"*-1\r\n",
        3: b"_\r\n%1\r\n" + pair + b"=34\r\ntxt:" + text + b"+OK\r\n" * 3 + b"_\r\n",
    }

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            for version, encoded in wanted.items():
                await redis("HELLO", version)
                redis.writer.write(b"".join(request(*line.split()) for line in lines))
                assert await redis.reader.readexactly(len(encoded)) == encoded

    run(scenario())


def test_commands_still_run_while_the_client_has_turned_replies_off(tmp_path):
    lines = ["CLIENT REPLY SKIP", "INCR a", "INCR a", "CLIENT REPLY OFF", "CLIENT REPLY SKIP"]
    lines += ["INCR a", "INCR a", "CLIENT REPLY ON", "GET a", "QUIT", "INCR a"]

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            redis.writer.write("".join(f"{line}\r\n" for line in lines).encode())
            assert await redis.reader.read() == b":2\r\n+OK\r\n$1\r\n4\r\n+OK\r\n"

    run(scenario())


@pytest.mark.extended
def test_python_and_redis_clients_share_keys_and_lifetimes(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, exact = await cluster.redis(), (await cluster.connect()).exact
            await redis("SET count 5 EX 100")
            assert await exact.add("count", 2) == 7
            assert 99 < (await exact.get("count")).left_s <= 100
            await exact.put("lease", b"python", ttl_s=100)
            assert await redis.pipeline("INCR count", "GET lease", "TTL lease") == [
                8,
                b"python",
                100,
            ]
            await asyncio.sleep(99.5)
            assert await redis("EXISTS count lease") == 2
            await asyncio.sleep(0.6)  # the lease has its margin for clock drift
            assert await redis.pipeline("GET count", "GET lease") == [None, b"python"]

    run(scenario())


def test_documentation_lists_exactly_the_supported_commands():
    text = (ROOT / "docs/reference/redis.md").read_text("utf-8")
    table = text.partition("## Commands")[2].partition("\n\n|")[2].partition("\n\n")[0]
    cells = [row.split("|")[2] for row in table.splitlines()[2:]]
    assert {name.encode() for name in re.findall(r"`([A-Z_]+)`", " ".join(cells))} == set(COMMANDS)
    assert REASONS.keys().isdisjoint(COMMANDS)


def test_fast_path_accepts_only_input_made_of_complete_get_commands():
    one, other = request("GET", "a"), request("GET", "bc")
    assert keys_of_gets(one) == keys_of_gets(request("get", "a")) == [b"a"]
    assert keys_of_gets(one + other) == [b"a", b"bc"]
    odd = [request("GET", "a\r\nb"), request("GET", "a\r\n"), one + request("DEL", "a")]
    odd += [one.replace(b"$1", b"$2"), one + b"*", one * (MAX_GETS + 1)]
    cut = [(one + other)[:end] for end in range(len(one + other)) if end != len(one)]
    assert not any(map(keys_of_gets, odd + cut))


def test_get_takes_the_slow_path_after_multi_or_client_reply_skip_or_a_partial_command(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, get = await cluster.redis(), request("GET", "a")

            async def send_in_pieces(*pieces):
                for piece in pieces:
                    redis.writer.write(piece)
                    await asyncio.sleep(0.1)

            await redis("SET a 1")
            assert [await redis(line) for line in ("MULTI", "GET a", "EXEC")][1] == "QUEUED"
            await send_in_pieces(request("CLIENT", "REPLY", "SKIP"), get)
            await send_in_pieces(b"*2\r\n$4\r\nECHO\r\n$%d\r\n" % len(get), get, b"\r\n")
            assert await redis.read() == get
            await send_in_pieces(b"*3\r\n", get)
            assert (await redis.read()).startswith("ERR Protocol error")

    run(scenario())


def test_get_that_fails_on_the_fast_path_keeps_its_place_among_the_replies(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            for name in ("n1", "n2"):
                cluster.hang(name)
            redis.writer.write(request("GET", "a"))
            await asyncio.sleep(0.1)
            assert (await redis("PING")).code == "UNAVAILABLE"
            assert await redis.read() == "PONG"

    run(scenario())


@pytest.mark.extended
def test_info_and_memory_show_what_redis_cli_asks_for(tmp_path, monkeypatch):
    async def keys(redis, line="INFO"):
        return re.findall(rb"db0:keys=(\d+)", await redis(line))

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, newcomer = await cluster.redis(), await cluster.redis()
            await redis.pipeline("SET a 1", f"SET b {'v' * 1000}")
            assert re.search(rb"\nused_memory:[1-9]\d+\r", await redis("INFO memory"))
            assert 1001 < await redis("MEMORY USAGE b SAMPLES 0") < 2000
            assert await redis("MEMORY USAGE missing") is None
            assert [await keys(newcomer), await keys(newcomer)] == [[], [b"2"]]
            monkeypatch.setattr(store, "PAGE_KEYS", 2)
            for key, shown in [("c", b"3"), ("d", b"3")]:  # counts of several pages are rare
                await redis("SET", key, 1)
                assert await keys(redis, "INFO keyspace") == [shown]
            await asyncio.sleep(10)
            assert await keys(redis) == [b"4"]

    run(scenario())


@pytest.mark.extended
def test_script_that_was_just_loaded_is_found_by_every_coordinator(tmp_path, monkeypatch):
    for module in scripts, script_cache:
        monkeypatch.setattr(module, "SHARED_S", 3)

    async def scenario():
        async with serving(tmp_path) as cluster:
            first, second = await cluster.redis("c1"), await cluster.redis("c2")
            digest = await first("SCRIPT LOAD", "return redis.call('incr', KEYS[1])")
            line = f"EVALSHA {digest.decode()} 1 n"
            assert await second.pipeline(line, "INCR n", line, "KEYS *") == [1, 2, 3, [b"n"]]
            assert (await second.pipeline("SCRIPT FLUSH", line))[1].code == "NOSCRIPT"
            await asyncio.sleep(4)
            assert (await second(line)).code == "NOSCRIPT"

    run(scenario())


def test_client_list_describes_each_connection(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, other = await cluster.redis(), await cluster.redis()
            await other.pipeline("CLIENT SETNAME worker", "CLIENT SETINFO LIB-NAME mine")
            first, second = (await redis("CLIENT LIST")).splitlines(keepends=True)
            assert first == await redis("CLIENT INFO")
            assert b" name=worker " in second and b" lib-name=mine " in second
            assert await redis("CLIENT LIST TYPE normal") == first + second
            numbers = await other("CLIENT ID"), 999, await redis("CLIENT ID")
            assert await redis("CLIENT LIST ID", *numbers) == second + first
            port = re.search(rb"tcp_port:(\d+)", await redis("INFO server"))[1]
            assert b" laddr=127.0.0.1:%b " % port in first
            for line in "SET a 1", "GET a", "PING":  # each takes another path
                await other(line)
                await asyncio.sleep(3.5)
                shown = await redis("CLIENT LIST ID", numbers[0])
                assert b" idle=3 " in shown and f" cmd={line.split()[0].lower()} " in shown.decode()

    run(scenario())


def test_info_counts_the_keys_with_a_ttl_of_each_database(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "PAGE_KEYS", 2)

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            await redis.pipeline("SET a 1 EX 100", "SET b 1", "SET c 1 EX 300", "SET gone 1 EX 1")
            await redis.pipeline("SET kept 1 EX 5", "PERSIST kept", "SELECT 3", "SET a 1")
            await asyncio.sleep(20)
            first, second = (await redis("INFO keyspace")).split()[2:]
            counts, _, average_ms = first.partition(b",avg_ttl=")
            assert counts == b"db0:keys=4,expires=2" and 179_000 < int(average_ms) <= 180_000
            assert second == b"db3:keys=1,expires=0,avg_ttl=0"

    run(scenario())
