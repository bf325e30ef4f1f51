"""Tests that a read of a whole partition returns every key or else fails."""

import asyncio
import os
import shutil
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.admin.node_connections import NodeConnections
from dynamo_ray.admin.scan import Reader, open_reader
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.replica import pages
from dynamo_ray.core.scan.partition_scan import Page, RequestPage
from dynamo_ray.core.settings import Settings, settings_from
from dynamo_ray.core.versions.version import decode, values
from dynamo_ray.errors import UnavailableError
from dynamo_ray.wire.handshake import Identity
from tests.support.loopback import Loopback, run, until

ONE = Settings(partitions=1)


async def all_of(reader: Reader) -> dict[bytes, bytes]:
    found: dict[bytes, bytes] = {}
    for partition in range(reader.config.settings.partitions):
        async for rows in reader.states(partition):
            assert not found.keys() & set(rows.keys)
            assert {partition_of(key, reader.config.settings.partitions) for key in rows.keys} == {
                partition
            }
            found |= dict(zip(rows.keys, rows.states, strict=True))
    return found


async def read_all(cluster: Loopback) -> dict[bytes, bytes]:
    client = await cluster.connect()
    async with open_reader(client.session, cluster.credentials) as reader:
        return await all_of(reader)


def test_partition_read_returns_the_states_that_nodes_hold(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "COPY_KEYS", 7)

    async def scenario() -> None:
        async with Loopback(tmp_path, settings=Settings(partitions=4)) as cluster:
            client = await cluster.connect()
            keys = [os.urandom(1 + i % 40) for i in range(200)]
            await client.put_many(dict.fromkeys(keys, b"x"), w=3)
            await client.delete(keys[0], w=3)
            found = await read_all(cluster)
            assert found.keys() == set(keys)
            for key, state in found.items():
                assert state in cluster.states_of(key).values()

    run(scenario())


def test_partition_scan_tolerates_one_dead_replica_but_fails_with_two(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=ONE) as cluster:
            client = await cluster.connect()
            first, second, _ = cluster.owners_of(b"k")
            await cluster.kill_node(first)
            await client.put("k", b"v")
            assert (await read_all(cluster)).keys() == {b"k"}
            await cluster.kill_node(second)
            with pytest.raises(UnavailableError, match=r"1 of 3 owners .* fewer than 2") as caught:
                await read_all(cluster)
            assert (caught.value.required, caught.value.alive) == (2, 1)

    run(scenario())


@pytest.mark.extended
def test_scan_that_misses_a_write_after_a_lost_disk_says_so(tmp_path, caplog):
    async def scenario():
        async with Loopback(tmp_path, nodes=4, settings=ONE) as cluster:
            client = await cluster.connect()
            first, *others = cluster.owners_of(b"k")
            [stand_in] = cluster.nodes.keys() - {first, *others}
            assert not await read_all(cluster) and "may lack writes" not in caplog.text
            for name in others:
                await cluster.kill_node(name)
            await client.put("k", b"v")
            for name in (first, stand_in):
                await cluster.kill_node(name)
            shutil.rmtree(tmp_path / stand_in)
            for name in (*others, stand_in):
                await cluster.start_node(name, first_start=False)
            await asyncio.sleep(15)
            assert not await read_all(cluster)
            assert caplog.text.count(f"not all data of {first} was read") == 1

    run(scenario())


def test_scan_includes_a_node_that_only_a_coordinator_knows(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, settings=ONE) as cluster:
            coordinator = cluster.coordinators["c1"]
            new = replace(cluster.nodes["n1"].record, member=b"new node", name="n9")
            with closing(NodeConnections(coordinator.placement, cluster.credentials)) as nodes:
                for name in list(cluster.nodes):  # or gossip would tell them
                    await cluster.kill_node(name)
                coordinator.learn(View().with_records([new]))
                await nodes.discover()
                assert "n9" in [one.name for one in nodes.ring.members]

    run(scenario())


def test_node_that_listens_at_the_address_of_a_dead_node_does_not_answer_for_it(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=ONE) as cluster:
            address = cluster.nodes["n1"].record
            assert address is not None
            await cluster.kill_node("n1")
            await cluster.kill_node("n2")
            moved = await cluster.start_node("n2", first_start=False)
            assert moved.listener is not None
            await moved.listener.close()
            identity = Identity(cluster.config.cluster_id, moved.me, b"i" * 14)
            await moved.open(address.host, address.port, identity)
            client = await cluster.connect()
            async with open_reader(client.session, cluster.credentials) as reader:
                with suppress(UnavailableError):
                    await all_of(reader)
                assert cluster.config.member("n1").node in reader.missing

    run(scenario())


def test_replica_flagged_incomplete_does_not_count_toward_the_scan_quorum(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=ONE) as cluster:
            client = await cluster.connect()
            await client.put("k", b"v", w=3)
            await cluster.kill_node("n1")
            assert await read_all(cluster)
            cluster.nodes["n2"].node.replica.doubted = frozenset({0})
            await asyncio.sleep(5)
            assert cluster.nodes["n2"].node.replica.doubted, "one peer should not clear the doubt"
            with pytest.raises(UnavailableError, match="1 of 3 owners"):
                await read_all(cluster)

    run(scenario())


def test_scan_uses_a_restarted_node_again_for_the_next_partition(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dynamo_ray.admin.node_connections.RECONNECT_S", 0.0)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=Settings(partitions=2)) as cluster:
            client = await cluster.connect()
            async with open_reader(client.session, cluster.credentials) as reader:
                await cluster.kill_node("n1")
                assert not [rows async for rows in reader.states(0)]
                assert reader.missing == {cluster.config.member("n1").node}
                await cluster.start_node("n1")
                await cluster.settled()
                await cluster.kill_node("n2")
                assert not [rows async for rows in reader.states(1)], "n1 should be used again"

    run(scenario())


def test_scan_splits_large_values_over_several_replies_to_stay_within_the_message_size_limit(
    tmp_path: Path,
) -> None:
    limits = {"value_bytes": 4096, "sibling_bytes": 8192, "batch_bytes": 8192, "frame_bytes": 16384}
    settings = settings_from({"partitions": 1, "limits": limits})

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=settings) as cluster:
            client = await cluster.connect()
            for i in range(25):
                await client.put(f"k{i}", b"v" * 3000, w=3)
            found = await read_all(cluster)
            assert len(found) == 25
            assert all(len(values(decode(state))[0]) == 3000 for state in found.values())

    run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize(("page_keys", "when"), [(200, 1), (7, 1), (7, 2), (7, 3)])
def test_partition_read_misses_no_key_while_hints_are_delivered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, page_keys: int, when: int
) -> None:
    """Stand-ins deliver and delete their copies between two page requests of the reader.

    The delivery precedes request round `when`. That is either after the stand-ins were read and
    before the owners, or between pages, when the owners have already sorted their keys.
    """
    monkeypatch.setattr(pages, "COPY_KEYS", page_keys)

    async def scenario() -> None:
        async with Loopback(tmp_path, settings=ONE) as cluster:
            client = await cluster.connect()
            lost, first, second = cluster.owners_of(b"k")
            before = [b"k%d before" % i for i in range(50)]
            await client.put_many(dict.fromkeys(before, b"v"), w=3)
            await cluster.kill_node(first)
            await cluster.kill_node(second)
            keys = [b"k%d" % i for i in range(50)]
            await client.put_many(dict.fromkeys(keys, b"v"))
            await until(lambda: cluster.hints() == 100)
            stand_ins = {cluster.config.member(name).node for name in cluster.nodes} - {
                cluster.config.member(lost).node
            }
            for name in set(cluster.nodes) - {lost}:
                deliver = cluster.nodes[name].node.replica.on_tick
                held = partial(hold, deliver, cluster)
                monkeypatch.setattr(cluster.nodes[name].node.replica, "on_tick", held)
            await cluster.start_node(first)
            await cluster.start_node(second)
            await cluster.kill_node(lost)
            read_page, questions = Reader._page, dict[Any, int]()

            async def page(
                reader: Reader, kind: int, partition: int, ask: RequestPage, prefix: bytes
            ) -> Page | None:
                question = questions.setdefault((ask.node in stand_ins, ask.after), len(questions))
                if question == when:
                    vars(cluster)["home"] = True
                    await until(lambda: cluster.hints() == 0)
                return await read_page(reader, kind, partition, ask, prefix)

            monkeypatch.setattr(Reader, "_page", page)
            assert sorted(await read_all(cluster)) == sorted(keys + before)
            assert cluster.hints() == 0, "the hints should have been delivered during the read"

    def hold(deliver: Any, cluster: Loopback, *args: Any) -> list[Any]:
        return deliver(*args) if "home" in vars(cluster) else []

    run(scenario())


@pytest.mark.parametrize("prefix", [b"b", b"b\0", b"b\xff", b"\xff", b"\0", b"bb"])
def test_prefix_read_returns_only_matching_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, prefix: bytes
) -> None:
    monkeypatch.setattr(pages, "COPY_KEYS", 3)
    letters = [b"\0", b"a", b"b", b"c", b"\xfe", b"\xff"]
    keys = [b"".join(some) for length in (1, 2, 3) for some in product(letters, repeat=length)]

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=4, settings=ONE) as cluster:
            client = await cluster.connect()
            await client.put_many(dict.fromkeys(keys, b"x"), w=3)
            async with open_reader(client.session, cluster.credentials) as reader:
                found = [key async for rows in reader.states(0, prefix) for key in rows.keys]
            assert found == sorted(key for key in keys if key.startswith(prefix))

    run(scenario())
