"""Tests of the short way of a SET or INCR that arrives alone on an idle connection."""

import asyncio
from random import Random

import pytest

from dynamo_ray.add_ons.redis.logic.cell import Cell
from dynamo_ray.add_ons.redis.parser import SHORT_BYTES, Parser, only_command, split_words
from dynamo_ray.add_ons.redis.pipeline import Pipeline
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.process import runtime
from tests.add_ons.redis.harness import request, serving
from tests.support.loopback import run

QUICK = [
    *"set a 1|INCR a|INCRBY a 7|DECR a|decrby a x|SET a v NX PX 9000|SETNX b v|INCR b".split("|"),
    *"SET a 1 EX 0|SET a 1 EX|SETEX a 90 007|INCR a|SET '' v|SET langgraph/head/t v".split("|"),
    *(f"INCR dynamo-ray:{kind}:{'0' * 40}" for kind in ("script", "columns", "first-seen")),
    f"SET {'k' * 1025} v",
    *f"SET n {2**63 - 2}|INCR n|INCR n|SET n ''|incr n|INCRBY m 07|incrby m {'9' * 18}".split("|"),
]
OTHERS = ["TTL a", "SET a", "INCR a b", "SET a 2 get", 'SET a "\\r\\n"', "MULTI", "INCR c", "EXEC"]


def deliver(cluster, *lines):
    """Give each command to the only connection in one piece, which the network may not do."""
    (connection,) = cluster.server().connections
    for line in lines:
        connection.data_received(request(*split_words(line.encode())))


def test_fast_path_accepts_fuzzed_input_only_if_the_full_parser_reads_the_same_command():
    rng, accepted = Random(1), 0
    for _ in range(5000):
        data = request(*rng.choices([b"SET", b"", b"$1", b"a\r", b"\n"], k=rng.randint(1, 4)))
        at, junk = rng.randint(0, len(data)), rng.choice([b"", b"1", b"\r\n", b"$0\r\n", data])
        data = data[:at] + junk + data[at + rng.choice([0, 1, 2, 99]) :]
        if words := only_command(data):
            parser, accepted = Parser(SHORT_BYTES), accepted + 1
            parser.feed(data)
            assert parser.next_command(True) == words and not parser.held_bytes
    assert accepted > 100
    assert only_command(request("SET", "a", bytes(SHORT_BYTES))) is None


@pytest.mark.extended
def test_write_fast_path_gives_the_same_replies_and_metrics_as_the_normal_path(
    tmp_path, monkeypatch
):
    async def scenario(folder):
        async with serving(tmp_path / folder) as cluster:
            redis, replies = await cluster.redis(), []
            for line in QUICK + OTHERS:
                deliver(cluster, line)
                replies.append(await redis.read())
            results.append((replies, cluster.server().metrics()))

    def recording(pipeline, words):
        parsed.append(words)
        begin(pipeline, words)

    results, parsed, begin = [], [], Pipeline.begin
    monkeypatch.setattr(Pipeline, "begin", recording)
    run(scenario("quick"))
    assert parsed[1:] == [split_words(line.encode()) for line in OTHERS]
    monkeypatch.setattr(Pipeline, "begin_quick_write", lambda *_: False)
    run(scenario("parsed"))
    assert results[0] == results[1]
    assert sum(str(reply).startswith("NOPERM") for reply in results[0][0]) == 4


@pytest.mark.extended
def test_timed_out_write_is_not_resent_and_the_command_queued_behind_it_fails(
    tmp_path, monkeypatch
):
    def never_answered(message, expires, answer, client):
        sent.extend(message.keys)
        late = Refused(Code.UNKNOWN, "")
        asyncio.get_running_loop().call_later(expires - runtime.monotonic(), answer, late)

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            monkeypatch.setattr(cluster.coordinators["c1"], "ask", never_answered)
            deliver(cluster, "INCR a", "INCR b")
            assert [(await redis.read()).code for _ in "ab"] == ["UNKNOWN", "UNAVAILABLE"]

    sent = []
    run(scenario())
    assert sent == [b"a"]


def test_input_that_arrives_during_a_write_runs_after_it(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster, asyncio.timeout(5):
            redis = await cluster.redis()
            deliver(cluster, "SET a 5", "GET a", "INCR a")
            assert [await redis.read() for _ in range(3)] == ["OK", b"5", 6]

    run(scenario())


def test_write_that_hits_an_internal_error_leaves_its_key_unchanged_and_usable(
    tmp_path, monkeypatch
):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, put = await cluster.redis(), Cell.put
            with monkeypatch.context() as patch:
                patch.setattr(Cell, "put", lambda *arguments: put(*arguments) or 1 / 0)
                deliver(cluster, "SET a 5 EX 9")
                assert (await redis.read()).startswith("ERR internal error")
            assert await redis("INCR a") == 1

    run(scenario())
