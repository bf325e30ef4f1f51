"""Tests of commands, transactions and scripts that race at different coordinators."""

import asyncio

import pytest

from dynamo_ray.core.exact.ballots import content_in
from dynamo_ray.core.exact.content import last_write_ms
from dynamo_ray.process import runtime
from tests.add_ons.redis.harness import CACHE, Error, serving
from tests.support.loopback import run

ADD_ONE = "return redis.call('set', KEYS[1], (redis.call('get', KEYS[1]) or 0) + 1)"


async def increment_with_watch(redis):
    while True:
        _, old = await redis.pipeline("WATCH n", "GET n")
        if (await redis.pipeline("MULTI", f"SET n {int(old or 0) + 1}", "EXEC"))[-1] is not None:
            return


@pytest.mark.extended
def test_no_increment_is_lost_however_it_is_made(tmp_path):
    ways = [
        lambda redis: redis("INCR n"),
        lambda redis: redis("INCRBYFLOAT n 1"),
        lambda redis: redis("EVAL", ADD_ONE, 1, "n"),
        lambda redis: redis.pipeline("MULTI", "INCRBY n 3", "DECRBY n 2", "EXEC"),
        increment_with_watch,
    ]

    async def repeat(way, redis):
        for _ in range(10):
            assert not isinstance(await way(redis), Error)

    async def scenario():
        async with serving(tmp_path) as cluster:
            exact = (await cluster.connect()).exact
            work = [repeat(way, await cluster.redis(at)) for way in ways for at in ("c1", "c2")]
            await asyncio.gather(*work, repeat(lambda _: exact.add("n"), None))
            assert (await exact.get("n")).value == b"110"

    run(scenario())


@pytest.mark.parametrize("command", ["EXPIRE n 100", "DEL n"])
def test_expire_and_del_succeed_on_a_key_that_is_written_constantly(tmp_path, command):
    async def count(redis):
        while True:
            await redis("INCR n")

    async def scenario():
        async with serving(tmp_path) as cluster:
            exact, redis = (await cluster.connect()).exact, await cluster.redis("c2")
            counting = [asyncio.create_task(count(await cluster.redis())) for _ in range(4)]
            while not (await exact.get("n")).found:
                pass
            assert await redis(command) == 1
            outcomes = cluster.coordinators["c2"].metrics()["dynamo_operations_total"]
            assert not any(count for _, outcome, count in outcomes if outcome == "conflict")
            for task in counting:
                task.cancel()

    run(scenario())


CHANGES = {
    "same value": ("SET k 1", ["SET k 1"], True),
    "new lifetime": ("SET k 1", ["EXPIRE k 100"], True),
    "deleted": ("SET k 1", ["DEL k"], True),
    "expired": ("SET k 1 PX 500", [], True),
    "created": ("DEL k", ["SET k 1"], True),
    "created and deleted": ("DEL k", ["SET k 1", "DEL k"], True),
    "only read": ("SET k 1", ["GET k", "SET k 2 NX", "PERSIST k"], False),
    "still absent": ("DEL k", ["DEL k", "SET other 1"], False),
}


@pytest.mark.extended
def test_exec_aborts_if_and_only_if_the_watched_key_has_changed(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            mine, other = await cluster.redis(), await cluster.redis("c2")
            for name, (first, lines, aborts) in CHANGES.items():
                for queued in ("SET k mine", "EXISTS k"):
                    await mine.pipeline("SET k 0", first, "WATCH k", "MULTI", queued)
                    for line in lines:
                        await other(line)
                    await asyncio.sleep(0.6)
                    assert (await mine("EXEC") is None) == aborts, name
                    assert (await mine("GET k") == b"mine") == ("mine" in queued and not aborts)

    run(scenario())


def test_transaction_that_cannot_be_atomic_is_refused_whole(tmp_path):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis = await cluster.redis()
            for lines in (
                ["WATCH a", "MULTI", "SET b 1"],
                ["WATCH a b", "MULTI"],
                ["WATCH b", "WATCH c", "WATCH a", "MULTI"],
                ["MULTI", "FLUSHDB"],
                ["MULTI", "SELECT 16"],
                ["MULTI", f"SET b {'v' * (2**20 + 1)}"],
                ["MULTI", "EVAL 'return 1' 2 a b"],
                ["MULTI", "MSETNX b 1 c 1"],
            ):
                code = "CROSSSLOT" if lines[0] == "WATCH a" else "EXECABORT"
                assert (await redis.pipeline(*lines, "SET a 1", "EXEC"))[-1].code == code
            assert await redis("DBSIZE") == 0

    run(scenario())


def test_failed_command_of_a_transaction_leaves_the_others_in_effect(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            lines = "SET a x", "INCR a", "MSET a 1 b", "PING a b", "APPEND a y"
            *_, replies = await redis.pipeline("MULTI", *lines, "EXEC")
            assert [isinstance(reply, Error) for reply in replies] == [0, 1, 1, 1, 0]
            assert await redis("GET a") == b"xy"

    run(scenario())


def test_each_pipelined_script_is_committed_as_a_separate_write(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, exact = await cluster.redis(), (await cluster.connect()).exact
            await redis.pipeline(*[f'EVAL "{ADD_ONE}" 1 n'] * 5)
            assert (await exact.get("n")).version == 5

    run(scenario())


def test_client_with_a_fast_clock_affects_only_the_keys_that_it_writes(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, client = await cluster.redis(), await cluster.connect()
            client._shared.exact_writes.client._usual._ahead_ms = 3_600_000
            for _ in range(2):
                await client.exact.add("shared")
            assert await redis("INCR shared") == 3
            await redis("SET other 1")
            registers = cluster.nodes[cluster.owners_of(b"other")[0]].node.exact.registers
            (register,) = [held[b"other"] for held in registers.maps if b"other" in held]
            assert last_write_ms(content_in(register)) <= runtime.wall_ms()

    run(scenario())


@pytest.mark.extended
def test_errors_say_whether_the_command_may_have_taken_effect(tmp_path):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis = await cluster.redis()
            await redis("SET a 1")
            _, second, third = cluster.owners_of(b"a")
            cluster.hang(second)
            assert await redis("INCR a") == 2
            cluster.hang(third)
            assert (await redis("INCR a")).code == "UNKNOWN"
            for line in ("INCR a", "GET a", "KEYS *", "MSET a 1 b 2"):
                assert (await redis(line)).code == "UNAVAILABLE"
            cluster.wake(second)
            await asyncio.sleep(10)
            assert await redis("GET a") in (b"2", b"3")

    run(scenario())


@pytest.mark.extended
def test_only_keys_that_lost_a_majority_of_their_replicas_are_unavailable(tmp_path):
    async def scenario():
        async with serving(tmp_path, nodes=5, settings=CACHE) as cluster:
            redis, keys = await cluster.redis(), [f"k{n}" for n in range(40)]
            await cluster.kill_node("n1")
            await cluster.kill_node("n2")
            await asyncio.sleep(1)
            replies = await redis.pipeline(*[f"SET {key} 1" for key in keys])
            lost = [{"n1", "n2"} <= {*cluster.owners_of(key.encode())} for key in keys]
            assert [reply != "OK" for reply in replies] == lost and any(lost) and not all(lost)
            assert (await redis("DEL", *keys)).startswith("UNKNOWN the command failed for some")

    run(scenario())


@pytest.mark.extended
def test_many_large_values_are_written_and_read_in_one_command(tmp_path):
    values = {f"k{n}": bytes([n]) * 2**20 for n in range(6)}

    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis = await cluster.redis()
            assert await redis("MSET", *[one for pair in values.items() for one in pair]) == "OK"
            assert await redis("MGET", *values) == list(values.values())

    run(scenario())


@pytest.mark.extended
def test_exec_aborts_if_an_absent_key_was_watched_for_longer_than_tombstones_last(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            absent, present = await cluster.redis(), await cluster.redis()
            await absent.pipeline("WATCH a", "MULTI", "SET a mine")
            await present.pipeline("SET p 0", "WATCH p", "MULTI", "SET p mine")
            await asyncio.sleep(46)
            assert await absent("EXEC") is None and await present("EXEC")

    run(scenario())
