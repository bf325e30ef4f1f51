"""Tests that a cluster and a running copy of its files stay apart, despite their equal ids."""

import asyncio
import shutil

import pytest

from dynamo_ray.admin.restore import ClusterInternals, peer_connections
from dynamo_ray.admin.status import status
from dynamo_ray.core.settings import Settings
from dynamo_ray.server.coordinator.embedded import embedded_channel
from dynamo_ray.server.coordinator.server import open_coordinator
from dynamo_ray.wire.errors import RefusedError
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import peer_credentials
from tests.support.loopback import HOST, Loopback, run

pytestmark = pytest.mark.extended


def new(folder):
    return Loopback(folder / "original", 3, 2, Settings(partitions=4))


def copy_of(original):
    copy = Loopback(original.folder.with_name("copy"), 3)
    copy.config, copy.secrets = original.config, original.secrets
    shutil.copytree(original.folder, copy.folder, ignore=shutil.ignore_patterns("LEASE_*"))
    return copy


async def put(cluster, key, value):
    client = await cluster.connect()
    await client.put(key, value, w=3)
    await client.close()


async def values(cluster):
    client = await cluster.connect()
    found = {key: list((await client.get(key, r=3)).values) for key in ("price", "rehearsal")}
    await client.close()
    return found


async def check_apart(original, copy):
    await put(original, "price", b"11")
    await put(copy, "price", b"0")
    await put(copy, "rehearsal", b"yes")
    await asyncio.sleep(5)
    assert await values(original) == {"price": [b"11"], "rehearsal": []}
    assert await values(copy) == {"price": [b"0"], "rehearsal": [b"yes"]}
    for cluster in original, copy:
        await cluster.healthy()
        for node in cluster.nodes.values():
            assert node.view.nodes() == cluster.view().nodes()
            assert not node.summary()["advice"]


@pytest.mark.parametrize("order", ["original first", "copy first", "copied while running"])
def test_no_write_crosses_over_and_no_data_is_set_aside(tmp_path, order):
    async def main():
        async with new(tmp_path) as original:
            await put(original, "price", b"10")
            await asyncio.sleep(3)
            if order != "copied while running":
                await original.stop_all()
            copy = copy_of(original)
            for cluster in (copy, original) if order == "copy first" else (original, copy):
                if not cluster.nodes:
                    await cluster.start_node("n1")  # it calls the others' remembered addresses
                    await asyncio.sleep(2)
                await cluster.start_all()
            await check_apart(original, copy)
            await copy.stop_all()

    run(main())


def test_member_of_a_copy_is_refused_before_it_is_admitted(tmp_path):
    async def main():
        async with new(tmp_path) as cluster:
            credentials = peer_credentials(
                cluster.secrets[0], cluster.config.cluster_id, b"another"
            )
            with pytest.raises(RefusedError, match="another copy of the cluster's data"):
                await connect(*cluster.addresses[0], credentials)

    run(main())


def test_client_stays_with_its_cluster_when_a_copy_takes_a_coordinators_port(tmp_path):
    async def main():
        async with new(tmp_path) as original, copy_of(original) as copy:
            client = await original.connect()
            for name, (_, port) in zip(("c1", "c2"), original.addresses, strict=True):
                await original.kill_coordinator(name)
                copy.coordinators[f"at {name}"] = await open_coordinator(
                    copy.deployed, copy.secrets, f"at {name}", HOST, copy.view(), port
                )
                await asyncio.sleep(4)  # in the end, only the original's nodes are left
            await original.start_coordinator("c3")
            await asyncio.sleep(4)
            for key in range(20):
                await client.put(str(key), b"for the original", w=3)
            assert not any(any(one.node.replica.maps) for one in copy.nodes.values())

    run(main())


def test_commands_and_embedded_coordinators_ignore_a_copys_node_at_a_remembered_address(tmp_path):
    async def main():
        async with new(tmp_path) as original:
            await asyncio.sleep(3)
            copy, view = copy_of(original), original.view()
            session = (await original.connect()).session
            embedded = await embedded_channel(original.config, original.secrets, view)
            port = original.nodes["n3"].record.port
            await original.kill_node("n3")
            assert (await copy.start_node("n3")).record.port == port
            await asyncio.sleep(4)
            assert {one.name for one in embedded._server.connected_nodes()} == {"n1", "n2"}
            found = await status(session, session.restricted(original.credentials))
            assert [one.name for one in found.nodes if one.state == "up"] == ["n1", "n2"]
            restoring = peer_connections(ClusterInternals(original.deployed, view, copy.secrets))
            await restoring.discover()
            assert len(restoring._connections) == 2
            for one in restoring, embedded:
                one.close()
            await copy.stop_all()

    run(main())


def test_client_reconnects_after_a_stop_and_a_start_in_another_ray(tmp_path):
    async def main():
        async with new(tmp_path) as cluster:
            client = await cluster.connect()
            await client.put("price", b"10")
            await asyncio.sleep(3)
            await cluster.stop_all()
            cluster.deployment_id = b"another"
            await cluster.start_all()
            await asyncio.sleep(4)
            assert (await client.get("price")).value == b"10"

    run(main())
