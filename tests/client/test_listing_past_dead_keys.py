"""Tests that a listing which skips deleted keys still finds what a get with the same R would."""

import asyncio
from itertools import combinations, product

import pytest

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.effects import Reply
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.ranges import Range
from dynamo_ray.core.node.ranges import RangeQueries
from dynamo_ray.core.settings import Settings
from tests.core.node.nodes import answers, ask, node
from tests.core.replica.replicas import mint
from tests.support.loopback import Loopback, run

NODES, PARTITIONS = ("n1", "n2", "n3"), 2
KEYS = [b"order:%02d" % number for number in range(10)]
LIVE, LAST = KEYS[6], KEYS[9]
# What a node does with the requests to skip dead keys.
WAYS = "answers", "is busy", "has lost data"


async def with_dead_keys(cluster):
    client = await cluster.connect(w=3)
    await client.put_many(dict.fromkeys(KEYS, b"open"))
    await client.delete_many([key for key in KEYS if key != LAST])
    return client


def holding(cluster, name):
    return cluster.nodes[name].node.replica.maps[partition_of(LIVE, PARTITIONS)]


def disturb_skipping(monkeypatch, ways):
    """Make each node treat those requests as `ways` then says for its replica. Return them."""
    answer, asked = RangeQueries._answer, []

    def disturbed(queries, to, message, now_ms):
        replica = queries._replica
        way = ways[replica] if message.dead_at_ms else "answers"
        asked.extend([message] * bool(message.dead_at_ms))
        if way == "is busy":
            return [Reply(to, Refused(Code.OVERLOADED, "busy"))]
        with monkeypatch.context() as patch:
            if way == "has lost data":
                patch.setattr(replica, "doubted", frozenset(range(PARTITIONS)))
                patch.setattr(queries._indexes[False], "first_not_dead", lambda *_: None)
            return answer(queries, to, message, now_ms)

    monkeypatch.setattr(RangeQueries, "_answer", disturbed)
    return asked


@pytest.mark.parametrize(
    ("r", "holders"), [(r, names) for r in (2, 3) for names in combinations(NODES, 4 - r)]
)
def test_key_is_listed_whichever_nodes_fail_while_dead_keys_are_skipped(
    tmp_path, monkeypatch, r, holders
):
    async def scenario():
        async with Loopback(tmp_path, 3, 1, Settings(partitions=PARTITIONS)) as cluster:
            client = await with_dead_keys(cluster)
            deleted = holding(cluster, "n1")[LIVE]
            await client.put(LIVE, b"again")
            for name in {*NODES} - {*holders}:  # as if W were N + 1 - R
                holding(cluster, name)[LIVE] = deleted
            ways, replicas = {}, [one.node.replica for one in cluster.nodes.values()]
            asked = disturb_skipping(monkeypatch, ways)
            for chosen in product(WAYS, repeat=3):
                ways.update(zip(replicas, chosen, strict=True))
                asked.clear()
                listed = [key async for key in client.with_options(r=r).keys("order:", limit=2)]
                assert listed == [LIVE, LAST] and asked, chosen

    run(scenario())


@pytest.mark.parametrize("between", [b"", b"\x00", b"\xff" * 12])
def test_keys_right_after_dead_ones_are_listed(tmp_path, between):
    async def scenario():
        async with Loopback(tmp_path, 3, 1, Settings(partitions=PARTITIONS)) as cluster:
            client = await with_dead_keys(cluster)
            await client.put(LIVE + between, b"open", ttl_s=1)
            assert [key async for key in client.keys("order:", limit=2)] == [LIVE + between, LAST]
            await asyncio.sleep(1.1)
            assert [key async for key in client.keys("order:", limit=2)] == [LAST]

    run(scenario())


def test_key_is_skipped_only_once_its_delete_is_in_the_log():
    at = node()
    (record,) = ask(at, mint(LIVE, None))
    assert ask(at, Range(b"order:", b"", 9, dead_at_ms=1)) == []
    _, page = answers(at.on_appended(record.position))
    assert page.last and not page.keys
