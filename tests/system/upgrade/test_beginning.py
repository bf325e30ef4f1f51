"""Tests that new features and storage formats are used only once all nodes support them."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.membership.levels import LATEST, Levels
from dynamo_ray.core.membership.plan import rebalance_moves
from dynamo_ray.core.messages.paxos import TransferRegisters
from dynamo_ray.core.messages.repair import Copy
from dynamo_ray.core.node.exact_keys import NoExactKeys
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import DynamoError
from dynamo_ray.server.node import server as nodes
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import NewerFormatError
from dynamo_ray.storage.frames import BATCH, CLOSED, DELTAS, Frame, StoreId, scan
from dynamo_ray.storage.log import list_segments, segment_path
from dynamo_ray.storage.markers import EARLIER
from tests.server.joining import balanced, join
from tests.support.loopback import Loopback, until
from tests.support.loopback import run_for_real as run
from tests.system.upgrade.releases import release, sources

STORED = Path(__file__).parents[2] / "stored/format1/data"
OPENED = """
import pathlib, sys
from dynamo_ray.storage import identity
from dynamo_ray.storage.disk import RealDisk
identity.load(RealDisk(pathlib.Path(sys.argv[1])))
"""
VALUE = bytes(100_000)  # a few such siblings make a node log deltas


def old_cluster(folder: Path) -> Loopback:
    """Return a stopped three-node cluster with data directories written by release 0.1."""
    shutil.copytree(STORED, folder)
    founded = create_or_read(folder, "old", StartArguments({}, None, (), ()))
    cluster = Loopback(folder, nodes=3)
    cluster.config, cluster.secrets = founded.config, founded.secrets
    return cluster


def written(folder: Path, name: str) -> tuple[int, set[int]]:
    """Return the format number of a node's IDENTITY file, and the frame kinds in its log."""
    disk = RealDisk(folder / name, create=False)
    identity = identities.load(disk)
    assert identity is not None
    seed = StoreId(identity.cluster_id, identity.node_id).seed
    kinds = {
        one.kind
        for number in list_segments(disk)
        for one in scan(disk.read(segment_path(number)), seed, number)
        if isinstance(one, Frame)
    }
    stored = json.loads((folder / name / "IDENTITY").read_text())
    disk.close()
    return stored["format"], kinds


async def siblings(cluster: Loopback, key: str) -> None:
    """Write enough large siblings that the key is logged as deltas, if that feature has started."""
    client = await cluster.connect(timeout_s=10)
    for _ in range(8):
        await client.put(key, VALUE, b"")


def opened_by_the_first_release(folder: Path, place: Path) -> str:
    """Open a node's directory with release 0.1, and return the error that it raises."""
    command = [sys.executable, "-c", OPENED, str(folder)]
    environment = release(sources("", place))
    done = subprocess.run(
        command, env=environment, cwd=place, capture_output=True, text=True, check=False
    )
    return done.stderr.strip().splitlines()[-1].rpartition("errors.")[2]


@pytest.mark.extended
def test_data_directory_keeps_the_old_format_until_all_nodes_upgrade(tmp_path: Path) -> None:
    folder = tmp_path / "data"

    async def scenario() -> None:
        cluster = old_cluster(folder)
        try:
            for name in ("n1", "n2"):
                await cluster.start_node(name, first_start=False)
            await cluster.start_coordinator("c1")
            await siblings(cluster, "before")
            for name in ("n1", "n2"):
                assert written(folder, name) == (1, {BATCH, CLOSED})
                assert (folder / name / EARLIER).exists()
            await cluster.start_node("n3", first_start=False)
            await until(lambda: not list(folder.glob(f"*/{EARLIER}")), 10)
            await siblings(cluster, "after")
        finally:
            await cluster.stop_all()
        assert written(folder, "n1")[0] == 2
        assert opened_by_the_first_release(folder / "n2", tmp_path / "release") == (
            f"NewerFormatError: {folder}/n2 was written in format 2, this version reads 1;"
            " start it with the newer version"
        )
        assert any(DELTAS in written(folder, name)[1] for name in ("n1", "n2", "n3"))

    run(scenario())


@pytest.mark.extended
def test_features_enabled_by_an_upgrade_stay_enabled_after_a_node_restart(tmp_path: Path) -> None:
    folder = tmp_path / "data"

    async def scenario() -> None:
        cluster = old_cluster(folder)
        for again in (False, True):
            for name in ("n1", "n2", "n3")[: 1 if again else 3]:
                server = await cluster.start_node(name, first_start=False)
                assert server.storage.is_held_back is not again
            if not again:
                await until(lambda: not list(folder.glob(f"*/{EARLIER}")), 10)
            await cluster.stop_all()

    run(scenario())


@pytest.mark.extended
def test_linearizable_keys_are_refused_until_every_node_is_known_to_be_upgraded(
    tmp_path: Path,
) -> None:
    """Exact keys stay off while one node is down, because it may return with an old release."""
    folder = tmp_path / "data"

    async def scenario() -> None:
        cluster = old_cluster(folder)
        try:
            for name in ("n1", "n2"):
                server = await cluster.start_node(name, first_start=False)
                assert server.status()["exact"]["without_votes"] == 0, "an upgrade would block"
            coordinator = await cluster.start_coordinator("c1")
            assert not coordinator._features.is_missing(3)
            client = await cluster.connect(timeout_s=0.5)
            with pytest.raises(DynamoError):
                await client.exact.put("counter", b"1")
            assert not any(server.node.exact for server in cluster.nodes.values())
            await cluster.start_node("n3", first_start=False)
            await until(lambda: all(one.node.exact for one in cluster.nodes.values()), 10)
            await client.exact.put("counter", b"2", timeout_s=10)
        finally:
            await cluster.stop_all()

    run(scenario())


@pytest.mark.extended
def test_node_with_a_new_disk_votes_in_paxos_only_after_all_nodes_are_upgraded(
    tmp_path: Path,
) -> None:
    """A node with a new disk must not block an upgrade by waiting for votes from old nodes."""
    folder = tmp_path / "data"

    async def scenario() -> None:
        cluster = old_cluster(folder)
        shutil.rmtree(folder / "n2")
        try:
            for name in ("n1", "n2"):
                server = await cluster.start_node(name, first_start=False)
                assert server.storage.is_held_back and server.node.exact is None
                (reply,) = server._exact_keys.page(None, Copy(0, b""))
                assert reply.message.complete is (name == "n1"), "n2 may have lost votes"
                assert server.status()["exact"]["without_votes"] == 0
            servers = cluster.nodes
            await cluster.start_node("n3", first_start=False)
            await until(lambda: all(one.node.exact for one in servers.values()), 10)
            await until(lambda: not servers["n2"].status()["exact"]["without_votes"], 20)
        finally:
            await cluster.stop_all()
        assert written(folder, "n1")[0] == 2
        assert written(folder, "n2")[0] == 1, "release 0.3 must be able to open it"

    run(scenario())


@pytest.mark.extended
def test_replica_is_not_transferred_before_its_target_supports_linearizable_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A slot waits until its target can vote. Otherwise exact keys could be refused forever."""
    asked: Counter[int] = Counter()
    answer = NoExactKeys.on_request

    def counting(node: NoExactKeys, to: Any, message: Any, *more: Any) -> list[Any]:
        if isinstance(message, TransferRegisters):
            asked[message.partition] += 1
        return answer(node, to, message, *more)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=Settings(partitions=8)) as cluster:
            with monkeypatch.context() as patch:
                patch.setattr(Levels, "all_support", lambda *_: False)  # as if one node were old
                patch.setattr(NoExactKeys, "on_request", counting)
                joined = [await join(cluster, name) for name in ("n4", "n5", "n6")]
                placement = cluster.nodes["n1"].placement
                transfer_requests = placement.with_transfer_requests(
                    rebalance_moves(placement).items(), b"a wish's"
                )
                cluster.nodes["n1"].learn(transfer_requests)
                replicas = [one.node.replica for one in joined]
                await until(lambda: 4 in asked.values() or any(one.owned for one in replicas), 10)
                assert not any(one.owned for one in replicas)
            await balanced(cluster)
            client = await cluster.connect(timeout_s=10)
            for number in range(40):
                await client.exact.put(f"key {number}", b"1")
            assert all(one.node.replica.owned for one in joined)

    run(scenario())


def test_data_directory_that_needs_features_of_a_newer_release_is_refused(tmp_path: Path) -> None:
    shutil.copytree(STORED / "n1", tmp_path / "n1")
    disk = RealDisk(tmp_path / "n1")
    identity = identities.load(disk)
    assert identity is not None and identity.level == 0
    identities.save(disk, replace(identity, level=LATEST + 1))
    with pytest.raises(NewerFormatError, match=rf"level {LATEST + 1}.* with a newer release"):
        identities.load(disk)


@pytest.mark.extended
def test_linearizable_keys_work_once_the_last_node_supports_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Exact keys wait for a node that mimics release 0.1 by reporting no feature level."""
    status = NodeServer.status

    def plain(server: NodeServer) -> dict[str, Any]:
        full = status(server)
        return {name: one for name, one in full.items() if name not in ("lane", "exact")}

    async def scenario() -> None:
        cluster = Loopback(tmp_path, nodes=3)
        with monkeypatch.context() as patch:
            patch.setattr(nodes, "FIRST_REVISION", 0)
            old = await cluster.start_node("n3")
        monkeypatch.setattr(
            NodeServer, "status", lambda one: plain(one) if one is old else status(one)
        )
        try:
            for name in ("n1", "n2"):
                await cluster.start_node(name)
            coordinator = await cluster.start_coordinator("c1")
            await until(lambda: coordinator._features.is_missing(3), 5)
            client = await cluster.connect()
            with pytest.raises(DynamoError, match=r"earlier release.* upgrade all"):
                await client.exact.put("counter", b"1")
            await cluster.nodes.pop("n3").close()
            await cluster.start_node("n3")
            await until(lambda: not coordinator._features.is_missing(3), 5)
            await client.exact.put("counter", b"1")
        finally:
            await cluster.stop_all()

    run(scenario())
