"""Tests of anti-entropy after a restart, and of the `repair` and `verify` commands."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.admin.repair import repair
from dynamo_ray.admin.status import status
from dynamo_ray.admin.verify import _Comparison, verify
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.kinds import REPAIR
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.repair import Compare, Confirm
from dynamo_ray.core.settings import Limits, Settings, Times
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.wire.handshake_protocol import connect
from tests.support.loopback import Loopback, run, until

# A slow node on a busy machine must not be suspected, or its return would trigger a comparison.
SETTINGS = Settings(partitions=8, times=Times(timeout_s=0.5, tick_s=0.02, suspect_s=2.0))
KEYS = [f"key:{i}" for i in range(200)]


def copies(cluster: Loopback) -> list[list[bytes | None]]:
    """Return, for each key, the states that its running owners hold."""
    ring, found = cluster.config.ring(), []
    nodes = {server.me: server for server in cluster.nodes.values()}
    for key in KEYS:
        p = partition_of(key.encode(), ring.partitions)
        owners = [nodes[owner] for owner in ring.owners(p) if owner in nodes]
        found.append([one.node.replica.maps[p].get(key.encode()) for one in owners])
    return found


def are_equal(cluster: Loopback) -> bool:
    return all(len(set(of)) == 1 and len(of) == 3 for of in copies(cluster))


def forget(server: NodeServer, count: int) -> int:
    """Silently delete up to `count` keys from the node, and return how many were deleted."""
    gone = 0
    for partition, of in enumerate(server.node.replica.maps):
        keys = list(of)[: count - gone]
        for key in keys:
            del of[key]
        server.node.replica._on_changed([partition] * len(keys), keys)
        gone += len(keys)
    return gone


@pytest.mark.extended
def test_anti_entropy_alone_repairs_a_node_that_missed_writes(tmp_path: Path) -> None:
    async def scenario() -> None:
        # No hints are kept, as if the stand-ins were full or had died too.
        settings = Settings(partitions=8, times=SETTINGS.times, limits=Limits(hint_bytes=1))
        async with Loopback(tmp_path, nodes=4, settings=settings) as cluster:
            client = await cluster.connect(timeout_s=10)
            await client.put_many(dict.fromkeys(KEYS, b"old"), w=3)
            await cluster.kill_node("n3")
            await client.put_many(dict.fromkeys(KEYS, b"new"), w=2)
            await client.delete_many(KEYS[:20], w=2)
            await cluster.start_node("n3", first_start=False)
            assert not are_equal(cluster)
            await until(lambda: are_equal(cluster), 20)
            found = await verify(client.session, cluster.credentials)
            assert found.are_equal and found.partitions == 8 and not found.doubted

    run(scenario(), 40)


@pytest.mark.extended
def test_repair_command_restores_copies_and_reports_its_work(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=SETTINGS) as cluster:
            client = await cluster.connect(timeout_s=10)
            await client.put_many(dict.fromkeys(KEYS, b"x"), w=3)
            await cluster.compared()
            lost = forget(cluster.nodes["n2"], 30)
            assert lost == 30
            before = await verify(client.session, cluster.credentials)
            assert not before.are_equal
            assert sum(one.keys for one in before.differences) == 30
            assert all(one.lacking["n2"] == one.keys for one in before.differences)
            assert all(one.examples for one in before.differences)
            progress: list[int] = []
            done = await repair(
                client.session,
                cluster.credentials,
                moved=lambda left, total, keys: progress.append(left),
            )
            assert done.is_whole and progress[-1] == 0
            assert sum(one.comparisons for one in done.nodes) >= 8 * 3
            moved = sum(one.keys_received + one.keys_sent for one in done.nodes)
            assert 30 <= moved <= 2 * 30
            assert are_equal(cluster)
            assert (await verify(client.session, cluster.credentials)).are_equal
            known = await status(client.session, cluster.credentials)
            assert all(node.repair["demanded"] == 0 for node in known.nodes)

    run(scenario(), 40)


@pytest.mark.extended
def test_repair_of_one_partition_does_not_touch_other_partitions(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=SETTINGS) as cluster:
            client = await cluster.connect(timeout_s=10)
            await client.put_many(dict.fromkeys(KEYS, b"x"), w=3)
            await cluster.compared()
            forget(cluster.nodes["n2"], len(KEYS))
            held = [len(of) for of in cluster.nodes["n2"].node.replica.maps]
            assert sum(held) == 0
            wanted = next(iter(cluster.nodes["n2"].node.replica.owned))
            await repair(client.session, cluster.credentials, wanted)
            held = [len(of) for of in cluster.nodes["n2"].node.replica.maps]
            assert [p for p, count in enumerate(held) if count] == [wanted]
            found = await verify(client.session, cluster.credentials, [wanted])
            assert found.are_equal and found.partitions == 1

    run(scenario(), 40)


@pytest.mark.extended
def test_repair_and_verify_report_a_node_that_is_down(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=SETTINGS) as cluster:
            client = await cluster.connect(timeout_s=10)
            await client.put_many(dict.fromkeys(KEYS, b"x"), w=3)
            await cluster.kill_node("n4")
            await until(lambda: all(n._unreachable() for n in cluster.nodes.values()))
            done = await repair(client.session, cluster.credentials)
            assert not done.is_whole
            assert [one.name for one in done.nodes if one.silent] == ["n4"]
            assert any("n4" in one.left_out for one in done.nodes)
            found = await verify(client.session, cluster.credentials)
            assert not found.are_equal and not found.differences
            assert {name for names in found.unread.values() for name in names} == {"n4"}

    run(scenario(), 40)


def test_client_token_may_compare_merkle_trees_but_not_send_garbage_collection_requests(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=SETTINGS) as cluster:
            record = cluster.nodes["n1"].record
            assert record is not None
            connection = await connect(record.host, record.port, cluster.credentials)
            epoch = cluster.config.ring().epoch_of(0)
            kind, _ = await connection.request(Compare.KIND, (0, epoch, 0, b""), 5.0)
            assert kind != Refused.KIND
            kind, fields = await connection.request(Compare.KIND, (0, bytes(8), 0, b""), 5.0)
            assert (kind, fields[0]) == (Refused.KIND, Code.OTHER_EPOCH)
            kind, fields = await connection.request(Confirm.KIND, (0, epoch, [], [], []), 5.0)
            assert (kind, fields[0]) == (Refused.KIND, Code.FORBIDDEN)
            for bad in (8, -2, "0", None):
                kind, fields = await connection.request(REPAIR, (bad,), 5.0)
                assert (kind, fields[0]) == (Refused.KIND, Code.BAD_REQUEST)
            connection.close()

    run(scenario(), 40)


@pytest.mark.extended
def test_verify_ignores_differences_that_soon_disappear(tmp_path: Path) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path, settings=SETTINGS) as cluster:
            client = await cluster.connect(timeout_s=10)
            await client.put_many(dict.fromkeys(KEYS, b"x"), w=3)
            await cluster.compared()
            replica = cluster.nodes["n2"].node.replica
            before = [dict(of) for of in replica.maps]
            assert forget(cluster.nodes["n2"], 30) == 30

            def arrive() -> None:
                for partition, of in enumerate(before):
                    replica.maps[partition].update(of)
                    replica._on_changed([partition] * len(of), list(of))

            asyncio.get_running_loop().call_later(0.5, arrive)
            assert (await verify(client.session, cluster.credentials)).are_equal

    run(scenario(), 40)


@pytest.mark.parametrize("is_stuck", [False, True])
def test_verify_reports_a_busy_key_only_if_an_owner_gets_none_of_its_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_stuck: bool
) -> None:
    """The owners are read one after the other, and the key is written in between."""
    read_keys, in_turn = _Comparison._keys, asyncio.Lock()

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=Settings(partitions=1)) as cluster:
            client = await cluster.connect(timeout_s=10)
            await client.put("busy", b"x", w=3)
            await cluster.compared()
            behind = cluster.nodes[cluster.owners_of(b"busy")[2]]

            async def keys(comparison: _Comparison, node: bytes, buckets: Any) -> Any:
                async with in_turn:
                    await client.put("busy", b"x", w=3)
                    if is_stuck:
                        forget(behind, 1)
                    return await read_keys(comparison, node, buckets)

            forget(behind, 1)
            monkeypatch.setattr(_Comparison, "_keys", keys)
            assert (await verify(client.session, cluster.credentials)).are_equal != is_stuck

    run(scenario(), 40)


@pytest.mark.parametrize("partition", [8, 9])
def test_repair_of_an_invalid_partition_gets_no_result_from_any_node(
    tmp_path: Path, partition: int
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=SETTINGS) as cluster:
            client = await cluster.connect(timeout_s=10)
            done = await repair(client.session, cluster.credentials, partition)
            assert all(one.silent for one in done.nodes)

    run(scenario(), 40)
