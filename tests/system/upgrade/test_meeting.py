"""Tests that clients and members of different releases work together, as the manual says."""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray.core.membership.cluster_config import config_from
from dynamo_ray.core.membership.membership import view_from
from dynamo_ray.core.membership.plan import rebalance_moves
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.messages.kinds import VIEW
from dynamo_ray.errors import BatchError, DynamoError
from dynamo_ray.server.node.server import NodeServer, open_node
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import peer_credentials
from tests.support.loopback import HOST, until
from tests.support.loopback import run_for_real as run
from tests.system.upgrade.releases import COMMITS, HERE, ROOT, release, sources

PAGE = ROOT / "docs/reference/earlier-releases.md"
SOME_S = 0.5
WITHOUT_EXACT_KEYS = "0.1.0", "0.2.0"


@contextmanager
def running(place: Path, script: str, *words: str, **more: str) -> Iterator[Any]:
    """Run a script of this folder with the release in `place`, and kill it on exit."""
    process = subprocess.Popen(
        [sys.executable, str(HERE / script), *words],
        env=release(place, **more),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def worked(place: Path, address: str, token: str) -> dict[str, Any]:
    """Run a client of the release in `place` briefly, and return its results."""
    with running(place, "working.py", "who", ADDRESSES=address, TOKEN=token) as client:
        assert client.stdout.readline() == "ready\n"
        with pytest.raises(subprocess.TimeoutExpired):  # the client runs until stdin is closed
            client.wait(SOME_S)
        output, _ = client.communicate(timeout=60)
        return dict(json.loads(output))


FIRST, *BETWEEN, PREVIOUS, LAST = COMMITS
each_release = pytest.mark.parametrize(
    "version",
    [FIRST, *(pytest.param(one, marks=pytest.mark.slow) for one in BETWEEN), PREVIOUS, LAST],
)


@pytest.mark.extended
@each_release
def test_clients_and_clusters_of_different_releases_work_together(
    version: str, tmp_path: Path
) -> None:
    old, new = sources(COMMITS[version], tmp_path / "old"), sources(None, tmp_path / "new")
    for client, cluster in ((old, new), (new, old)):
        with running(cluster, "serving.py", str(tmp_path / f"data of {cluster.name}")) as server:
            address, token = server.stdout.readline().split()
            result = worked(client, address, token)
            assert result["failed"] == [] and result["requests"] > 10
            number = version.partition(",")[0] if client is old else dynamo_ray.__version__
            assert result["version"] == number
    if version in WITHOUT_EXACT_KEYS:
        with running(old, "serving.py", str(tmp_path / "again")) as server:
            address, token = server.stdout.readline().split()
            with dynamo_ray.connect(address=address, token=token) as client:
                with pytest.raises(DynamoError, match="has no exact keys; upgrade all"):
                    client.exact.put("key", b"value")


async def joined(address: str, secret: bytes, folder: Path) -> NodeServer:
    """Join a node of this release to the cluster, and wait until it owns its share of the slots."""
    host, _, port = address.partition(":")
    member = await connect(host, int(port), peer_credentials(secret))
    _, (rows, config) = await member.request(VIEW, ())
    member.close()
    deployed = replace(config_from(json.loads(config)), deployment_id=b"from Ray")
    place = deployed, [secret], Member(b"a new id", "n4"), str(folder)
    node = await open_node(*place, HOST, view_from(rows), first_start=False)
    moves = rebalance_moves(node.placement)
    node.learn(node.placement.with_transfer_requests(moves.items(), bytes(8)))
    await until(lambda: len(node.node.replica.owned) == len(moves) > 0, 20)
    return node


async def readable(space: Any, keys: list[str]) -> None:
    """Wait until the keys are readable. Coordinators of 0.1 briefly refuse after owners change."""
    for _ in range(200):
        with suppress(BatchError):
            await space.get_many(keys)
            return
        await asyncio.sleep(0.1)


@pytest.mark.extended
@each_release
def test_current_node_joins_a_cluster_of_each_earlier_release(version: str, tmp_path: Path) -> None:
    """The new node receives its partitions, including any registers of exact keys."""
    secret, keys = os.urandom(32), {f"key {number}": b"%d" % number for number in range(40)}

    async def scenario(address: str, token: str) -> None:
        async with await dynamo_ray.connect_async(address=address, token=token) as client:
            spaces = [client] if version in WITHOUT_EXACT_KEYS else [client, client.exact]
            for space in spaces:
                await space.put_many(keys)
            node = await joined(address, secret, tmp_path / "n4")
            assert (node.node.exact is not None) is (len(spaces) == 2)
            for space in spaces:
                await readable(space, list(keys))
                found = await space.get_many(list(keys), timeout_s=20)
                assert {key: one.value for key, one in found.items()} == keys
                await space.put_many(keys, timeout_s=20)
            await node.close()

    old = sources(COMMITS[version], tmp_path / "old")
    with running(old, "serving.py", str(tmp_path / "data"), secret.hex()) as server:
        run(scenario(*server.stdout.readline().split()))


def test_compatibility_table_in_the_docs_lists_every_release() -> None:
    section = PAGE.read_text("utf-8").split("## Compatibility")[1].split("## ")[0]
    rows = re.findall(r"^\| (\d\.\d+\.\d[^|]*) \|", section, re.MULTILINE)
    assert rows == list(COMMITS)
