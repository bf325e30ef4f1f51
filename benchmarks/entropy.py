"""Measures the cost of maintaining Merkle trees and of anti-entropy repair, without Ray.

    python -m benchmarks.entropy

The first part sends puts to a node's state machine, without disk or network. It alternates between
marking changed Merkle buckets as stale and not marking them, and repeats the first run to show the
noise. upkeep.py measures the same overhead for a complete put.

The second part runs two nodes on loopback, gives one of them newer states for some keys, and
measures how long it takes to compare and repair all partitions.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any
from unittest import mock

from benchmarks.alone import run_members
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member, partitions_of
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.messages.effects import Persist
from dynamo_ray.core.messages.messages import Merge, Mint
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica.forest import MerkleForest
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Limits, Settings, Times
from dynamo_ray.native import new_map
from dynamo_ray.server.node.server import NodeServer, open_node

VALUE = 100
Q = 256


def keys_of(count: int) -> list[bytes]:
    return [b"key:%012d" % i for i in range(count)]


class Puts:
    """Sends puts to a node's state machine that is preloaded with keys and Merkle trees."""

    def __init__(self, count: int) -> None:
        member = Member(b"n" * 8, "n1")
        settings = Settings(n=1, r=1, w=1)
        maps = [new_map() for _ in range(Q)]
        here = placed(ClusterConfig(bytes(16), "entropy", settings, (member,)), View())
        self.keys = keys_of(count)
        self.partitions = partitions_of(self.keys, Q)
        self.node = Node(Replica(member.node, settings, maps, frozenset(range(Q))), settings, here)
        self.node.on_incarnation(os.urandom(14))
        self.position = 0
        for at in range(0, count, 1000):
            self.put(at, 1000)
        for partition in range(Q):
            hash_all(self.node.replica.forest, partition)

    def put(self, at: int, count: int) -> None:
        """Put `count` keys, starting at index `at`, in one write request to the node."""
        keys, partitions = self.keys[at : at + count], self.partitions[at : at + count]
        n = len(keys)
        ids = [os.urandom(16) for _ in range(n)]
        message = Mint(keys, partitions, [b"v" * VALUE] * n, [None] * n, ids, [0] * n)
        for effect in self.node.on_request(None, message, 1_000, 0, 1_700_000_000_000):
            if isinstance(effect, Persist):
                self.node.on_appended(effect.position)

    def took_us(self, puts: int, batch: int) -> float:
        """Run `puts` puts in batches, then the node's timer. Return CPU microseconds per key."""
        began = time.process_time()
        for i in range(puts // batch):
            self.put(i * batch % (len(self.keys) - batch), batch)
        self.node.replica.forest.on_tick()
        return (time.process_time() - began) / puts * 1e6


def _nothing(*_: Any) -> None:
    """Do nothing. Replaces `MerkleForest.on_changed` to disable the marking of stale buckets."""


def hash_all(forest: MerkleForest, partition: int) -> None:
    while not forest.is_ready(partition):
        forest.on_tick()


def upkeep(rounds: int) -> None:
    puts = Puts(20_000)
    for batch, count in ((1, 1_000), (1000, 10_000)):
        marked: list[float] = []
        again: list[float] = []
        bare: list[float] = []
        for _ in range(rounds):
            marked.append(puts.took_us(count, batch))
            with mock.patch.object(MerkleForest, "on_changed", _nothing):
                bare.append(puts.took_us(count, batch))
            again.append(puts.took_us(count, batch))
        ratio = median(a / b for a, b in zip(marked, bare, strict=True))
        noise = median(a / b for a, b in zip(again, marked, strict=True))
        print(
            f"{batch:>5} keys a message: {median(marked):.2f} us a key in the node's machine, "
            f"{median(bare):.2f} without marking (x {ratio:.3f}; the same twice: x {noise:.3f})"
        )
    forest = MerkleForest(puts.node.replica.maps)
    began = time.process_time()
    for partition in range(Q):
        hash_all(forest, partition)
    took = time.process_time() - began
    print(f"hashing every tree from nothing: {took / len(puts.keys) * 1e6:.2f} us a key")


async def compare(count: int, different: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        settings = Settings(
            n=2, r=1, w=1, times=Times(repair_s=1e6), limits=Limits(repair_bytes=1 << 30)
        )
        members = tuple(Member(os.urandom(8), f"n{i + 1}") for i in range(2))
        config = ClusterConfig(os.urandom(16), "entropy", settings, members)
        secrets = [os.urandom(32)]
        servers = []
        for member in members:
            data_dir = str(Path(folder) / member.name)
            server = await open_node(config, secrets, member, data_dir, "127.0.0.1", View(), True)
            servers.append(server)
        for server in servers:
            for other in servers:
                server.learn(other.view)
            await server.wait_for_nodes(5.0)
        await fill(servers, count)
        sent = count_messages(servers)
        await told(servers, "equal, and every tree is hashed from nothing", sent)
        await fill(servers[:1], different)
        await told(servers, f"{different:,} of {count:,} keys newer at one", sent)
        await told(servers, "equal", sent)
        for server in servers:
            await server.close()


async def fill(servers: list[NodeServer], count: int) -> None:
    """Write a new version of the first `count` keys, and give every server the same states."""
    keys = keys_of(count)
    source = Puts(1000)
    maps = servers[0].node.replica.maps
    source.node.replica.maps[:] = [of.copy() for of in maps]
    source.keys, source.partitions = keys, partitions_of(keys, Q)
    for at in range(0, count, 1000):
        source.put(at, 1000)
        some = keys[at : at + 1000]
        rows = source.partitions[at : at + 1000]
        held = source.node.replica.maps
        states = [held[p][key] for p, key in zip(rows, some, strict=True)]
        for server in servers:
            server.submit_local((Ignored(), 1), Merge(some, rows, states))
        await asyncio.sleep(0)
    await asyncio.sleep(1.0)


class Ignored:
    """A stub connection that discards replies."""

    role = b""

    def reply(self, *_: Any) -> None:
        pass


def count_messages(servers: list[NodeServer]) -> list[int]:
    sent = [0]
    for server in servers:
        send = server._send

        def counted(node: bytes, message: Any, send: Any = send) -> None:
            sent[0] += 1
            send(node, message)

        server._send = counted  # type: ignore[method-assign]
    return sent


async def told(servers: list[NodeServer], what: str, sent: list[int]) -> None:
    """Run anti-entropy on all partitions, and print its duration, CPU time and traffic."""
    moved = sum(server.node.sync.status()["bytes"] for server in servers)
    messages = sent[0]
    cpu, began = time.process_time(), time.perf_counter()
    for server in servers:
        server.longest_stall_s = 0.0
        server.node.rounds.on_demand(range(Q), frozenset())
    while any(server.node.repair_status()["demanded"] for server in servers):
        await asyncio.sleep(0.01)
    took, cpu = time.perf_counter() - began, time.process_time() - cpu
    moved = sum(server.node.sync.status()["bytes"] for server in servers) - moved
    hold = max(server.longest_stall_s for server in servers) * 1000
    equal = servers[0].node.replica.maps == servers[1].node.replica.maps
    print(
        f"{what}: {took:.1f} s, {cpu:.1f} s of the processor for both nodes, "
        f"{sent[0] - messages:,} round trips for {Q} partitions, {moved / 1e6:.2f} MB, "
        f"longest hold {hold:.1f} ms; the copies {'are equal' if equal else 'DIFFER'}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=101)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--different", type=int, default=1_000)
    options = parser.parse_args()
    upkeep(options.rounds)
    run_members(compare(options.keys, options.different))


if __name__ == "__main__":
    main()
