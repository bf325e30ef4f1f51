"""Tests of SCAN, its cursors, and the patterns of SCAN and KEYS."""

import asyncio
from itertools import cycle

import pytest

from dynamo_ray.add_ons.redis import store
from dynamo_ray.add_ons.redis.commands import cursors, keyspace
from dynamo_ray.add_ons.redis.commands.patterns import Pattern
from dynamo_ray.add_ons.redis.logic import budget
from tests.add_ons.redis.harness import CACHE, serving
from tests.support.loopback import run

KEYS = [b"user:%03d" % n for n in range(300)]


@pytest.mark.parametrize(
    "pattern, prefix, matching, others",
    [
        (b"*", b"", [b"a", b"\n"], []),
        (b"h?llo", b"h", [b"hello", b"h\nllo"], [b"hllo", b"hello!"]),
        (b"a*b*c", b"a", [b"abc", b"axbbxcc"], [b"acb", b"abcd"]),
        (b"*ab*ab", b"", [b"abab", b"aabxab"], [b"ab", b"aba"]),
        (b"k[a-cx]", b"k", [b"kb", b"kx"], [b"kd", b"k-"]),
        (b"[^c-a]", b"", [b"d"], [b"b"]),
        (rb"a\*[\]]\\.", rb"a*", [rb"a*]\."], [rb"ab]\.", rb"a*]\x"]),
        (b"a[bc", b"a", [b"ab"], [b"a[bc"]),
        (b"[]a", b"", [], [b"a", b"]a"]),
        (b"a\\", b"a\\", [b"a\\"], [b"a"]),
        (b"a*" * 500 + b"b", b"a", [b"a" * 1000 + b"b"], [b"a" * 1024]),
    ],
    ids=range(11),
)
def test_pattern_matches_as_in_redis(pattern, prefix, matching, others):
    compiled = Pattern(pattern)
    assert compiled.prefix == prefix
    assert list(filter(compiled.matches, matching + others)) == matching


async def scanned(connections, *options, between=None):
    """Return the pages of a whole scan, whose calls go to the connections in turn."""
    cursor, pages = b"0", []
    for redis in cycle(connections):
        cursor, keys = await redis("SCAN", cursor, *options)
        pages.append(keys)
        assert int(cursor) < 2**53 and len(pages) < 1000
        if cursor == b"0":
            return pages
        if between is not None:
            await between(keys)


async def filled(cluster):
    redis = await cluster.redis()
    lines = [f"SET {key.decode()} 1" for key in [*KEYS, b"a", b"z"]]
    assert set(await redis.pipeline(*lines)) == {"OK"}
    return redis


@pytest.mark.extended
def test_scan_returns_each_key_once_while_its_results_are_deleted(tmp_path):
    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis = await filled(cluster)
            options = "MATCH", "user:*", "COUNT", 50
            pages = await scanned([redis], *options, between=lambda keys: redis("DEL", *keys))
            assert pages == [KEYS[at : at + 50] for at in range(0, 300, 50)]
            assert await scanned([redis], "COUNT", 100) == [[b"a", *KEYS[250:], b"z"]]

    run(scenario())


@pytest.mark.extended
def test_scan_ends_and_misses_no_key_if_its_calls_alternate_between_coordinators(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            pages = await scanned([await filled(cluster), await cluster.redis("c2")])
            assert {key for page in pages for key in page} == {*KEYS, b"a", b"z"}

    run(scenario())


@pytest.mark.extended
def test_cursors_and_lists_of_keys_take_bounded_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(cursors, "MAX_CURSORS", 5)

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await filled(cluster)
            monkeypatch.setattr(budget, "MAX_BYTES", 5000)
            assert sum(map(len, await scanned([redis]))) == 302
            assert len(cluster.server().cursors._keys) == 5
            assert await redis("KEYS *") == keyspace.TOO_MANY_KEYS

    run(scenario())


def test_expired_key_is_not_listed_or_counted(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            await redis.pipeline("SET stays 1", *[f"SET k{n} 1 PX 300" for n in range(100)])
            await asyncio.sleep(0.302)
            assert await redis.pipeline("KEYS *", "DBSIZE") == [[b"stays"], 1]

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize("at_last_page", [False, True])
def test_flush_that_fails_halfway_does_not_claim_to_have_had_no_effect(
    tmp_path, monkeypatch, at_last_page
):
    monkeypatch.setattr(store, "PAGE_KEYS", 100)

    async def scenario():
        async with serving(tmp_path, settings=CACHE) as cluster:
            redis, shared = await filled(cluster), cluster.server().store
            pages = shared.pages

            async def list_and_lose_two_nodes(database):
                async for page, end in pages(database):
                    if end is None or not at_last_page:
                        for name in sorted({"n1", "n2"} & cluster.nodes.keys()):
                            await cluster.kill_node(name)
                    yield page or [b"last"], end

            shared.pages = list_and_lose_two_nodes
            assert (await redis("FLUSHDB")).code == "UNKNOWN"

    run(scenario())


def test_keys_command_still_lists_a_key_that_one_replica_wrongly_considers_expired(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis = await cluster.redis()
            await redis("SET k 1 EX 100")
            await asyncio.sleep(0.5)
            for server in cluster.nodes.values():
                timers, maps = server.node.exact.acceptor.timers, server.node.exact.registers.maps
                (place,) = [
                    (partition, key) for partition, of in enumerate(maps) for key in of if key
                ]
                right = timers.ttl_start(place)
                timers.start_ttl(place, (right[0], right[1] - 200_000, True))
                assert await redis("KEYS *") == [b"k"]
                timers.start_ttl(place, right)

    run(scenario())


@pytest.mark.extended
def test_scan_over_many_deleted_keys_takes_several_calls_and_misses_no_live_key(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("dynamo_ray.add_ons.redis.store.PAGE_KEYS", 5)

    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, exact = await cluster.redis(), (await cluster.connect()).exact
            live = [b"%03d" % number for number in (39, 40, 199)]
            await exact.delete_many([b"%03d" % number for number in range(200)])
            await exact.put_many(dict.fromkeys(live, b"v"))
            replies = [await redis("SCAN 0")]
            while replies[-1][0] != b"0" and len(replies) < 20:
                replies.append(await redis(f"SCAN {int(replies[-1][0])}"))
            assert [key for _, keys in replies for key in keys] == live and len(replies) >= 5

    run(scenario())
