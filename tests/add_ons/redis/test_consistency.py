"""By default the port answers as Redis would, or refuses. `per_key` gives that up for speed."""

import asyncio
import json
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from cli.cluster.setting_values import parse_settings
from dynamo_ray.add_ons.redis import store
from dynamo_ray.add_ons.redis.commands.table import COMMANDS, Role
from dynamo_ray.cluster.directory import read_file, write_stored
from dynamo_ray.cluster.starting.start_arguments import plain_settings
from dynamo_ray.core.messages.exact import READS
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.ranges import ClientRange
from dynamo_ray.core.setting_changes import changed, needing_restart, weakenings
from dynamo_ray.core.settings import PER_KEY, STRICT, Settings, SettingsError
from dynamo_ray.process import runtime
from tests.add_ons.redis.harness import CACHE, Error, serving
from tests.support.loopback import run

ALLOW = "`dynamo-ray settings redis_consistency=per_key --force`"
# What only `per_key` allows, and the codes of the replies that Redis Cluster gives if it refuses.
NOT_ATOMIC = {
    ("MSET a 2 b 2",): "CROSSSLOT",
    ("MSET {x}a 2 {x}b 2",): "CROSSSLOT",
    ("DEL a b",): "CROSSSLOT",
    ("UNLINK a missing",): "CROSSSLOT",
    ("COPY a c",): "CROSSSLOT",
    ("COPY a a DB 1",): "CROSSSLOT",
    ("FLUSHDB",): "CROSSSLOT",
    ("FLUSHALL ASYNC",): "CROSSSLOT",
    ("MULTI", "SET a 2", "SET b 2", "EXEC"): "OK QUEUED QUEUED CROSSSLOT",
    ("MULTI", "GET b", "INCR a", "EXEC"): "OK QUEUED QUEUED CROSSSLOT",
    ("MULTI", "DEL a", "MGET a b", "EXEC"): "OK QUEUED QUEUED CROSSSLOT",
    ("MULTI", "SET a 2", "SELECT 1", "SET a 2", "EXEC"): "OK QUEUED QUEUED QUEUED CROSSSLOT",
    ("MULTI", "SET a 2", "EVAL 'return 1' 1 b", "EXEC"): "OK QUEUED QUEUED CROSSSLOT",
    ("MULTI", "SET a 2", "DEL a b", "EXEC"): "OK QUEUED CROSSSLOT EXECABORT",
}
NEVER = [
    *[[line] for line in ("MSETNX c 1 d 1", "RENAME a c", "BITOP OR c a b", "EVAL 'x = 1' 2 a b")],
    ["WATCH b", "MULTI", "SET a 2", "EXEC"],
    ["WATCH a b"],
]


def intercept(cluster, monkeypatch, handle):
    """Await `handle(message)` before each request of c1's port. If it returns a reply, use that."""
    coordinator, tasks = cluster.coordinators["c1"], []
    ask = coordinator.ask

    async def ask_later(message, expires, answer, client):
        if (reply := await handle(message)) is None:
            ask(message, expires, answer, client)
        else:
            answer(reply)

    monkeypatch.setattr(
        coordinator, "ask", lambda *call: tasks.append(asyncio.create_task(ask_later(*call)))
    )


async def is_untouched(redis):
    lines = "MGET a b", "DBSIZE", "SELECT 1", "DBSIZE", "SELECT 0"
    return await redis.pipeline(*lines) == [[b"1", b"1"], 2, "OK", 0, "OK"]


@pytest.mark.extended
@pytest.mark.parametrize("lines", NOT_ATOMIC, ids="; ".join)
def test_write_of_several_keys_is_refused_until_the_setting_allows_it(tmp_path, lines):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            await redis.pipeline("SET a 1", "SET b 1")
            replies = await redis.pipeline(*lines)
            assert [one.split()[0] for one in replies] == NOT_ATOMIC[lines].split()
            assert any(ALLOW in one for one in replies)
            assert await is_untouched(redis)
            cluster.set_consistency(PER_KEY)
            assert not any(isinstance(one, Error) for one in await redis.pipeline(*lines))
            assert not await is_untouched(redis)

    run(scenario())


def test_refusals_cover_every_command_that_can_write_several_keys():
    tried = {line.split()[0].lower() for lines in (*NOT_ATOMIC, *NEVER) for line in lines}
    writing = {one.name for one in COMMANDS.values() if one.writes and one.role is not Role.STEP}
    assert writing - tried == {"evalsha"}  # EVAL runs through it


@pytest.mark.parametrize("settings", [None, CACHE], ids=[STRICT, PER_KEY])
def test_what_no_setting_allows_is_refused_without_naming_one(tmp_path, settings):
    async def scenario():
        async with serving(tmp_path, settings=settings) as cluster:
            redis = await cluster.redis()
            await redis.pipeline("SET a 1", "SET b 1")
            for lines in NEVER:
                *_, reply = await redis.pipeline(*lines)
                assert reply.code == "CROSSSLOT" and "per_key" not in reply
            assert await is_untouched(redis)

    run(scenario())


def test_one_key_may_be_named_twice_and_a_transaction_may_read_several(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            assert await redis.pipeline("MSET a 1 a 2", "SET b 3", "DEL c c") == ["OK", "OK", 0]
            script = "EVAL_RO \"return redis.call('get', KEYS[1])\" 1 b"
            *_, replies = await redis.pipeline("MULTI", "GET a", script, "EXISTS a c a", "EXEC")
            assert replies == [b"2", b"3", 2]

    run(scenario())


def test_transaction_that_was_queued_before_the_setting_changed_is_refused(tmp_path):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis = await cluster.redis()
            await redis.pipeline("MULTI", "MSET a 1 b 1")
            cluster.set_consistency(STRICT)
            assert (await redis("EXEC")).code == "CROSSSLOT" and await redis("DBSIZE") == 0

    run(scenario())


# ---- order


@pytest.mark.parametrize(
    ("lines", "requests"),
    [
        (["APPEND a x", "SET b 1"], ["read a", "write a", "write b"]),
        (["SET a 1", "GET b", "DEL c"], ["write a", "read b", "write c"]),
        (["GET a", "GET b", "SET a 1"], ["read ab", "read ab", "write a"]),
        (["GET a", "GET b"], ["read ab", "read ab"]),
        (["SET a 1", "INCR a", "GET a", "SET b 1"], ["write a", "write b"]),
    ],
    ids=str,
)
def test_pipeline_shares_requests_only_where_the_order_cannot_show(
    tmp_path, monkeypatch, lines, requests
):
    sent, open_ones = [], []

    async def record(message):
        assert not open_ones
        kind = "read" if message.kinds[0] in READS else "write"
        sent.append(f"{kind} {b''.join(message.keys).decode()}")
        open_ones.append(message)
        await asyncio.sleep(0.05)
        open_ones.pop()

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            await redis.pipeline("SET a 0", "SET b 0", "SET c 0")
            intercept(cluster, monkeypatch, record)
            async with asyncio.timeout(1):
                await redis.pipeline(*lines)

    run(scenario())
    assert [one for one in sent if one != "read a" or "read a" in requests] == requests


@pytest.mark.parametrize("code", [Code.UNKNOWN, Code.UNAVAILABLE, Code.NO_MEMORY])
def test_commands_behind_a_failed_write_do_not_run_unless_the_cluster_is_full(
    tmp_path, monkeypatch, code
):
    async def fail_data(message):
        return Refused(code, "") if message.keys == [b"data"] else None

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, other = await cluster.redis(), await cluster.redis("c2")
            digest = (await other("SCRIPT LOAD", "return redis.call('incr', KEYS[1])")).decode()
            intercept(cluster, monkeypatch, fail_data)
            later = [f"EVALSHA {digest} 1 pointer", *["INCR pointer"] * 2000]
            lines = "SET data 1", "PING", *later, "MULTI", "INCR pointer", "EXEC"
            failed, pong, *replies, _, _, last = await redis.pipeline(*lines)
            assert isinstance(failed, Error) and pong == "PONG"
            if code == Code.NO_MEMORY:
                assert last == [2002]
            else:
                assert all(one.code == "UNAVAILABLE" and ALLOW in one for one in (*replies, last))
                assert await redis.pipeline("GET pointer", "SET pointer 1") == [None, "OK"]

    run(scenario())


# ---- one moment


def move_token(cluster, monkeypatch, moves):
    """Keep one of the keys a and b in existence, but never the one that c1 is about to read."""

    async def move(message):
        is_listing = isinstance(message, ClientRange)
        if next(left, None) is not None and (is_listing or len(message.keys) == 1):
            read = (b"b" if message.after >= b"a" else b"a") if is_listing else message.keys[0]
            stays = {b"a": "b", b"b": "a"}.get(read)
            await (await cluster.redis("c2")).pipeline(f"SET {stays} 1", f"DEL {read.decode()}")

    left = iter(range(moves))
    monkeypatch.setattr(store, "KEYS_AT_ONCE", 1)
    intercept(cluster, monkeypatch, move)


@pytest.mark.extended
@pytest.mark.parametrize("settings", [None, CACHE], ids=[STRICT, PER_KEY])
@pytest.mark.parametrize(
    ("lines", "torn"),
    [
        (["MGET a b"], [None, None]),
        (["EXISTS a b"], 0),
        (["TOUCH a b"], 0),
        (["MULTI", "STRLEN a", "TTL b", "EXEC"], [0, -2]),
    ],
    ids=str,
)
def test_read_notices_keys_that_were_created_and_deleted_between_its_rounds(
    tmp_path, monkeypatch, lines, torn, settings
):
    async def scenario():
        async with serving(tmp_path, settings=settings) as cluster:
            redis = await cluster.redis()
            await redis("SET a 1")
            move_token(cluster, monkeypatch, 12)
            *_, reply = await redis.pipeline(*lines)
            assert not isinstance(reply, Error) and (reply == torn) == (settings is CACHE)

    run(scenario())


@pytest.mark.extended
def test_read_notices_a_key_that_was_created_and_has_expired_between_its_rounds(
    tmp_path, monkeypatch
):
    async def blink(message):
        rounds.append(message)
        if len(rounds) == 3:  # the first round has read and inspected the absent keys
            await other.pipeline("SET a 1 PX 5", "SET b 1 PX 5")
            await asyncio.sleep(0.02)

    async def scenario():
        nonlocal other
        async with serving(tmp_path) as cluster:
            redis, other = await cluster.redis(), await cluster.redis("c2")
            intercept(cluster, monkeypatch, blink)
            assert await redis("MGET a b") == [None, None]

    rounds, other = [], None
    run(scenario())
    assert len(rounds) == 6


@pytest.mark.extended
@pytest.mark.parametrize("settings", [None, CACHE], ids=[STRICT, PER_KEY])
@pytest.mark.parametrize(("line", "torn"), [("KEYS *", []), ("DBSIZE", 0), ("RANDOMKEY", None)])
def test_listing_notices_a_key_that_moves_between_its_pages(
    tmp_path, monkeypatch, line, torn, settings
):
    monkeypatch.setattr(store, "PAGE_KEYS", 1)

    async def scenario():
        async with serving(tmp_path, settings=settings) as cluster:
            redis = await cluster.redis()
            await redis.pipeline("SET a 1", "SET b 1")
            move_token(cluster, monkeypatch, 9)
            reply = await redis(line)
            assert not isinstance(reply, Error) and (reply == torn) == (settings is CACHE)

    run(scenario())


@pytest.mark.extended
def test_reads_under_constant_writes_are_answered_or_end_in_a_clear_error(tmp_path, monkeypatch):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, other = await cluster.redis(), await cluster.redis("c2")
            turn = asyncio.Lock()

            async def write(message):
                async with turn:
                    await other.pipeline("INCR a", "INCR b")
                await asyncio.sleep(0.02)

            intercept(cluster, monkeypatch, write)
            for line in ("MGET a b", "KEYS *", "DBSIZE"):
                began, reply = runtime.monotonic(), await redis(line)
                assert reply.code == "OVERLOADED" and ALLOW in reply
                assert runtime.monotonic() - began < 2.7
            seen = [int(one) for one in await redis.pipeline(*["GET a", "GET b"] * 10)]
            assert seen == sorted(seen)
            assert (await redis("MGET a c d"))[1:] == [None, None]
            assert await redis("RANDOMKEY") in (b"a", b"b")
            assert await redis.pipeline("KEYS c*", "SELECT 1", "DBSIZE") == [[], "OK", 0]
            assert cluster.server().store.budgets.held_bytes == 0

    run(scenario())


# ---- the setting


def test_command_in_the_error_changes_the_setting_without_a_restart():
    _, _, assignment, _ = shlex.split(ALLOW.strip("`"))
    new = changed(Settings(), plain_settings(parse_settings([assignment])))
    assert new == CACHE and not needing_restart(Settings(), new)
    assert [*weakenings(Settings(), new)] and not [*weakenings(new, Settings())]
    with pytest.raises(SettingsError, match="strict or per_key"):
        changed(Settings(), {"redis_consistency": "cache"})


@pytest.mark.parametrize(("more", "expected"), [({}, STRICT), ({"redis_port": 6380}, PER_KEY)])
def test_earlier_cluster_keeps_its_behaviour_if_it_has_a_redis_port(tmp_path, more, expected):
    sample = Path(__file__).parents[2] / "stored/changed_settings/CLUSTER.json"
    content = json.loads(sample.read_text())
    assert "redis" not in str(content)
    (path := tmp_path / "CLUSTER.json").write_text(json.dumps(content | more))
    stored = read_file(path)
    assert stored.config.settings.redis_consistency == expected
    write_stored(replace(stored, redis_port=None if more else 6380))
    assert read_file(path).config.settings.redis_consistency == expected
