"""Tests that a node with doubted partitions counts for reads again after copying from its peers."""

import asyncio
from pathlib import Path

import pytest

from dynamo_ray.core.messages.effects import RecordComplete
from dynamo_ray.core.settings import Settings, settings_from
from dynamo_ray.errors import UnavailableError
from dynamo_ray.process import runtime
from dynamo_ray.server.node.rebuild_driver import record_complete
from dynamo_ray.storage import disk as disks
from tests.support.loopback import Loopback, run, until


async def crash_all(cluster: Loopback) -> None:
    for name in list(cluster.nodes):
        await cluster.kill_node(name)


@pytest.mark.extended
def test_nodes_rebuild_and_count_for_quorums_again_after_a_power_loss(
    tmp_path: Path, monkeypatch
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            keys = [f"k{i}" for i in range(300)]
            await client.put_many(dict.fromkeys(keys, b"v"))
            await crash_all(cluster)
            monkeypatch.setattr(disks, "boot_id", lambda: "another boot")
            for member in cluster.config.members:
                await cluster.start_node(member.name)
            assert all(server.node.replica.doubted for server in cluster.nodes.values())
            await cluster.settled()
            await until(
                lambda: not any(s.node.replica.in_doubt for s in cluster.nodes.values()), 20
            )
            found = await client.get_many([*keys, "never written"])
            assert sum(one.found for one in found.values()) == len(keys)
            assert not any(one.degraded for one in found.values())

    run(scenario())


@pytest.mark.extended
def test_rebuild_of_many_partitions_does_not_overflow_the_stack_if_all_peers_are_down(
    tmp_path: Path,
) -> None:
    """Requests that fail at once must not recurse, or 2,048 partitions would overflow the stack."""

    async def scenario() -> None:
        settings = settings_from({"partitions": 2048})
        async with Loopback(tmp_path, nodes=3, coordinators=0, settings=settings) as cluster:
            server = cluster.nodes["n1"]
            for name in ("n2", "n3"):
                await cluster.kill_node(name)
            await until(lambda: not any(peer.connected for peer in server.peers.values()))
            server.node.replica.doubted = frozenset(range(2048))
            server.perform(server.node.on_tick(10**12, 0, frozenset()))
            assert server.node.replica.in_doubt

    run(scenario())


@pytest.mark.extended
def test_node_with_a_lost_disk_copies_its_data_back_before_it_counts_for_quorums(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            await client.put("k", b"v")
            name = cluster.owners_of(b"k")[0]
            await cluster.kill_node(name)
            (tmp_path / name).rename(tmp_path / "lost")
            server = await cluster.start_node(name, first_start=False)
            assert len(server.node.replica.doubted) == 256
            await until(lambda: not server.node.replica.in_doubt, 20)
            assert cluster.states_of(b"k")[name] is not None

    run(scenario())


def test_rebuild_copies_large_states_in_pages_that_fit_a_frame(tmp_path: Path) -> None:
    # Pages must be limited in bytes as well as keys. A page longer than a frame is never sent, so
    # the partition would stay doubted.
    limits = {"value_bytes": 4096, "sibling_bytes": 8192, "batch_bytes": 8192, "frame_bytes": 16384}
    settings = settings_from({"partitions": 1, "limits": limits})

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=settings) as cluster:
            client = await cluster.connect()
            for i in range(25):
                await client.put(f"k{i}", b"v" * 3000, w=3)
            await cluster.kill_node("n1")
            (tmp_path / "n1").rename(tmp_path / "lost")
            server = await cluster.start_node("n1", first_start=False)
            await until(lambda: not server.node.replica.in_doubt, 20)
            assert len(server.node.replica.maps[0]) == 25

    run(scenario())


def test_wiped_node_cannot_rebuild_from_another_wiped_node(tmp_path: Path) -> None:
    """With W=3 one other owner's data is enough, but only if that owner has no doubt itself."""
    settings = settings_from({"partitions": 4, "w": 3, "r": 1})

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=settings) as cluster:
            client = await cluster.connect()
            await client.put("k", b"v")
            for name in ("n1", "n2", "n3"):
                await cluster.kill_node(name)
            for name in ("n1", "n2"):
                (tmp_path / name).rename(tmp_path / f"lost {name}")
                await cluster.start_node(name, first_start=False)
            n1, n2 = (cluster.nodes[name] for name in ("n1", "n2"))
            await until(lambda: n2.me in n1.peers and n1.peers[n2.me].connected)
            await asyncio.sleep(1.5)
            assert len(n1.node.replica.doubted) == len(n2.node.replica.doubted) == 4
            await cluster.start_node("n3")
            await until(lambda: not n1.node.replica.in_doubt and not n2.node.replica.in_doubt, 20)
            assert None not in cluster.states_of(b"k").values()

    run(scenario())


def test_rebuild_completes_only_after_pending_log_appends_have_finished(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            server = cluster.nodes["n1"]
            held = runtime.Event()
            appending = asyncio.create_task(server.log.run(held.wait, 30))
            proof = asyncio.create_task(record_complete(server.log, RecordComplete(frozenset({0}))))
            await asyncio.sleep(0.05)
            assert not appending.done() and not proof.done()
            held.set()
            await asyncio.wait_for(proof, 5)
            assert appending.done()

    run(scenario())


def test_partitions_count_as_possibly_incomplete_while_the_other_replicas_are_down(
    tmp_path: Path, monkeypatch
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=Settings(durability="written")) as cluster:
            client = await cluster.connect()
            await client.put("k", b"v")
            await crash_all(cluster)
            monkeypatch.setattr(disks, "boot_id", lambda: "another boot")
            server = await cluster.start_node("n1")
            await until(lambda: server.detector.suspected, 5)
            assert server.node.replica.doubted
            with pytest.raises(UnavailableError):
                await client.get("never written", timeout_s=0.5)

    run(scenario())
