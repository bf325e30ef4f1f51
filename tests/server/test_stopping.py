"""Tests that a node that stops gracefully finishes accepted writes and leaves a complete log."""

import asyncio
import errno
import os
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import UnavailableError
from dynamo_ray.server.node import log_driver
from dynamo_ray.server.node import server as node_module
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import WriteFailedError
from tests.support.loopback import Gate, Loopback, run, until

LEVELS = ["memory", "written", "synced"]


def alone(durability: str) -> Settings:
    return Settings(n=1, r=1, w=1, partitions=4, durability=durability)


class SlowDisk:
    """A disk whose log appends wait for `gate`. `most` is their peak concurrency."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.gate = Gate()
        self.is_full = False
        self.inside = self.most = 0
        real = RealDisk.append

        def append(disk: RealDisk, path: str, content: bytes) -> None:
            if disk.name.endswith("exact"):
                return real(disk, path, content)
            self.inside += 1
            self.most = max(self.most, self.inside)
            try:
                self.gate.wait()
                if self.is_full:
                    raise WriteFailedError(path, 0, os.strerror(errno.ENOSPC))
                return real(disk, path, content)
            finally:
                self.inside -= 1

        monkeypatch.setattr(RealDisk, "append", append)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> SlowDisk:
    def end(code: int) -> None:
        raise AssertionError("the process would have ended itself")

    monkeypatch.setattr(os, "_exit", end)
    return SlowDisk(monkeypatch)


async def stopped(cluster: Loopback, disk: SlowDisk) -> NodeServer:
    """Close the node twice at once while its disk is blocked, and return the restarted node."""
    node = cluster.nodes["n1"]
    ends = [asyncio.ensure_future(node.close()) for _ in range(2)]
    await asyncio.sleep(0.05)
    assert not any(end.done() for end in ends)
    disk.gate.set()
    await asyncio.gather(*ends)
    del cluster.nodes["n1"]
    return await cluster.start_node("n1", first_start=False)


async def begun(cluster: Loopback, disk: SlowDisk) -> list[asyncio.Future[Any]]:
    """Start one put that blocks on the disk and three behind it, and return their futures."""
    node, clients = cluster.nodes["n1"], [await cluster.connect() for _ in range(4)]
    disk.gate.clear()
    puts = [asyncio.ensure_future(clients[0].put("0", b"v"))]
    await until(lambda: disk.inside)
    puts += [asyncio.ensure_future(clients[at].put(f"{at}", b"v")) for at in (1, 2, 3)]
    await until(lambda: sum(len(record.keys) for record in node.log.waiting) == 3)
    return puts


def found_by(node: NodeServer) -> dict[str, Any]:
    """Return the number of doubted partitions and the notes from the node's recovery."""
    return {"doubted": node.status()["doubted"], "notes": node.storage.recovery["notes"]}


CLEAN = {"doubted": 0, "notes": []}


@pytest.mark.parametrize("durability", LEVELS)
@pytest.mark.parametrize("begins_segment", [True, False])
def test_stopping_node_answers_and_persists_accepted_puts(
    tmp_path: Path,
    disk: SlowDisk,
    monkeypatch: pytest.MonkeyPatch,
    durability: str,
    begins_segment: bool,
) -> None:
    """The stop is tested both during an append that starts a log segment and during a later one."""
    monkeypatch.setattr(log_driver, "INLINE_BYTES", 0)  # run every append in the log thread

    async def scenario() -> None:
        async with Loopback(tmp_path, 1, 1, alone(durability)) as cluster:
            client = await cluster.connect()
            node = cluster.nodes["n1"]
            if not begins_segment:
                await client.put("before", b"v")
                await until(lambda: not node.storage.store.starts_segment)
            puts = await begun(cluster, disk)
            again = await stopped(cluster, disk)
            await asyncio.gather(*puts)
            assert disk.most == 1 and found_by(again) == CLEAN
            held = {key for of in again.node.replica.maps for key in of}
            assert held >= {b"0", b"1", b"2", b"3"}

    run(scenario())


def test_stopping_node_loses_no_put_even_if_each_append_starts_a_new_log_file(
    tmp_path: Path, disk: SlowDisk
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, 1, 1, alone("written")) as cluster:
            cluster.nodes["n1"].storage.store._ready._segment_bytes = 1
            puts = await begun(cluster, disk)
            again = await stopped(cluster, disk)
            await asyncio.gather(*puts)
            assert disk.most == 1 and found_by(again) == CLEAN
            assert len(list((tmp_path / "n1").glob("log-*"))) >= 3

    run(scenario())


def test_put_to_a_stopping_node_is_refused_and_not_applied(tmp_path: Path, disk: SlowDisk) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, 1, 1, alone("written")) as cluster:
            client, late = await cluster.connect(), await cluster.connect(timeout_s=0.5)
            disk.gate.clear()
            first = asyncio.ensure_future(client.put("first", b"v"))
            await until(lambda: disk.inside)
            closing = asyncio.ensure_future(cluster.nodes["n1"].close())
            await asyncio.sleep(0.02)
            with pytest.raises(UnavailableError, match="nothing was applied"):
                await late.put("late", b"v")
            disk.gate.set()
            await closing
            await first
            del cluster.nodes["n1"]

    run(scenario())


@pytest.mark.parametrize("is_full_to_the_end", [True, False])
def test_put_held_only_in_memory_is_persisted_at_shutdown_or_its_loss_is_detected_at_restart(
    tmp_path: Path, disk: SlowDisk, monkeypatch: pytest.MonkeyPatch, is_full_to_the_end: bool
) -> None:
    monkeypatch.setattr(node_module, "RENEW_EVERY_S", 60.0)  # no retry before the stop

    async def scenario() -> None:
        async with Loopback(tmp_path, 1, 1, alone("memory")) as cluster:
            client = await cluster.connect()
            await client.put("before", b"v")
            node, disk.is_full = cluster.nodes["n1"], True
            await client.put("acknowledged", b"v")
            await until(lambda: node.node.has_unlogged)
            disk.is_full = is_full_to_the_end
            await node.close()
            disk.is_full = False
            del cluster.nodes["n1"]
            again = await cluster.start_node("n1", first_start=False)
            held = {key for of in again.node.replica.maps for key in of}
            assert (b"acknowledged" in held) is not is_full_to_the_end
            assert again.status()["doubted"] == (4 if is_full_to_the_end else 0)

    run(scenario())
