"""Tests of data directory ownership, and of a node's port and view after a restart."""

import asyncio
import os
import socket
from pathlib import Path

import pytest

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.server.node.server import open_node
from dynamo_ray.storage.checksummed import read_checksummed, write_checksummed
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import (
    DamagedIdentityError,
    DirectoryInUseError,
    ForeignDirectoryError,
    NewerFormatError,
    StorageError,
)
from tests.support.loopback import HOST, Loopback, run, run_for_real, until

pytestmark = pytest.mark.extended


async def refused(cluster: Loopback, name: str, kind: type[StorageError], match: str) -> None:
    member = cluster.config.member(name)
    with pytest.raises(kind, match=match):
        await open_node(
            cluster.config,
            cluster.secrets,
            member,
            str(cluster.folder / name),
            HOST,
            cluster.view(),
        )


def test_data_directory_is_refused_by_another_node_or_cluster(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client = await cluster.connect()
            await client.put("key", b"x", w=3)
            await refused(
                cluster, "n1", DirectoryInUseError, f"in use by another node .pid {os.getpid()}"
            )
            await cluster.kill_node("n1")
            await cluster.kill_node("n2")

            own = cluster.config
            cluster.config = ClusterConfig(os.urandom(16), own.name, own.settings, own.members)
            await refused(cluster, "n1", ForeignDirectoryError, "belongs to cluster")
            cluster.config = own

            (tmp_path / "n1").rename(tmp_path / "aside")
            (tmp_path / "n2").rename(tmp_path / "n1")
            await refused(cluster, "n1", ForeignDirectoryError, "belongs to node 'n2'")
            (tmp_path / "n1").rename(tmp_path / "n2")
            (tmp_path / "aside").rename(tmp_path / "n1")

            await cluster.start_node("n1")
            await cluster.start_node("n2")
            await cluster.settled()
            assert (await client.get("key", r=3, strict=True)).value == b"x"

    run_for_real(scenario())


def test_directory_with_invalid_identity_file_is_refused(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client = await cluster.connect()
            await client.put("key", b"x", w=3)
            await cluster.kill_node("n1")
            path = tmp_path / "n1" / "IDENTITY"
            good = path.read_bytes()
            disk = RealDisk(tmp_path / "n1")
            write_checksummed(
                disk, "IDENTITY", {**read_checksummed(disk, "IDENTITY"), "format": 99}
            )
            disk.close()
            await refused(cluster, "n1", NewerFormatError, "newer release")
            path.write_bytes(good[:-2])
            await refused(cluster, "n1", DamagedIdentityError, "damaged")
            path.unlink()
            await refused(cluster, "n1", DamagedIdentityError, "no IDENTITY")
            path.write_bytes(good)
            await cluster.start_node("n1")
            await cluster.settled()
            assert (await client.get("key", r=3, strict=True)).value == b"x"

    run(scenario())


def test_node_whose_port_is_taken_picks_a_new_one_and_all_members_learn_it(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            await client.put("key", b"x", w=3)
            before = cluster.nodes["n1"].record
            assert before is not None
            await cluster.kill_node("n1")
            with socket.create_server((HOST, before.port)):
                await client.put("key", b"y")
                server = await cluster.start_node("n1")
                assert server.record is not None and server.record.port != before.port
                await cluster.settled()
                for other in [*cluster.nodes.values(), *cluster.coordinators.values()]:
                    assert other.view.nodes()[server.me].port == server.record.port
                await until(lambda: cluster.hints() == 0, 10)
                assert (await client.get("key", r=3, strict=True)).values == (b"y",)

    run_for_real(scenario())


def test_node_keeps_its_port_after_restart(tmp_path: Path) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            before = {name: node.record.port for name, node in cluster.nodes.items() if node.record}
            await cluster.kill_all()
            await cluster.start_all()
            after = {name: node.record.port for name, node in cluster.nodes.items() if node.record}
            assert before == after

    run(scenario())


def test_node_finds_other_members_after_restart_with_empty_view(tmp_path: Path) -> None:
    """Ray restarts a node with an empty view, so the node must use the view on its disk."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client = await cluster.connect()
            await client.put("key", b"x", w=3)
            await cluster.kill_node("n1")
            real, cluster.view = cluster.view, lambda: type(real())()  # type: ignore[method-assign]
            server = await cluster.start_node("n1")
            cluster.view = real  # type: ignore[method-assign]
            await cluster.settled()
            assert len(server.view.nodes()) == 3
            await asyncio.wait_for(client.put("key", b"y", w=3), 5)

    run_for_real(scenario())


@pytest.mark.parametrize("step", ["open_registers", "NodeServer.open"])
def test_failed_start_does_not_keep_the_directory_locked(tmp_path: Path, step: str) -> None:
    def fail(*_: object) -> None:
        raise OSError("not yet")

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect()
            await client.put("k", b"v", w=3)
            await cluster.kill_node("n1")
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(f"dynamo_ray.server.node.server.{step}", fail)
                with pytest.raises(OSError, match="not yet") as failure:
                    await cluster.start_node("n1", first_start=False)
            node = await cluster.start_node("n1", first_start=False)
            assert failure.value and node.status()["keys"] == 1  # the error holds its frames

    run_for_real(scenario())
