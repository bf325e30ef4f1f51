"""Measures how quickly anti-entropy repairs a node that missed writes, on real Ray actors.

    python -m benchmarks.healing

Each round kills a node and overwrites some of its keys. Timing starts when the restarted node
accepts connections, and stops when all replicas are equal.

Hinted handoff is disabled, so only Merkle tree comparisons can repair the node. As a check, the
benchmark lists the node's keys in the two seconds before its first comparison, and afterwards reads
the nodes' repair counters. It fails if too few keys were stale or were repaired by comparisons.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass

import dynamo_ray
from benchmarks.five import five_nodes, load, own_ray, until_compared
from benchmarks.report import spread
from dynamo_ray.admin.node_connections import NodeConnections
from dynamo_ray.admin.status import Status
from dynamo_ray.admin.verify import VerifyResult, verify
from dynamo_ray.client.transport.session import Session
from dynamo_ray.cluster.connecting import credentials_of
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.repair import Enumerate, Enumerated
from dynamo_ray.core.replica.merkle import bucket_of
from dynamo_ray.wire.errors import WireError
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import Credentials

NO_HINTS = {"hint_bytes": 1}
ENOUGH = 0.9  # the fraction of missed keys that must be stale, and of stale keys repaired
BATCH = 200
LOOK_S = 0.2

Digests = dict[bytes, bytes]


@dataclass(frozen=True)
class Healed:
    """The result of one round in which a node missed writes and was repaired.

    `missed` keys were written while it was down, `lacked` were stale when first checked, and
    `brought` were sent by anti-entropy. The times run from its restart until that first check
    (`looked_s`), until no key was stale (`there_s`), and until all replicas agreed (`equal_s`).
    """

    victim: str
    missed: int
    lacked: int
    looked_s: float
    there_s: float
    equal_s: float
    brought: int

    def __str__(self) -> str:
        return (
            f"{self.victim} missed {self.missed:,} keys; {self.lacked:,} were stale"
            f" {self.looked_s:.2f} s after its restart, none after {self.there_s:.1f} s; all copies"
            f" were equal after {self.equal_s:.1f} s; anti-entropy sent {self.brought:,} keys"
        )

    def check(self) -> None:
        """Raise SystemExit if too few keys were stale, or too few were fixed by anti-entropy."""
        if self.lacked < self.missed * ENOUGH:
            raise SystemExit(
                f"only {self.lacked:,} of {self.missed:,} keys were still stale when {self.victim}"
                " was first checked, so nothing was measured; try again on a less busy machine"
            )
        if self.brought < self.lacked * ENOUGH:
            raise SystemExit(
                f"the round is invalid: anti-entropy sent only {self.brought:,} of the"
                f" {self.lacked:,} keys that {self.victim} lacked, so something else repaired it"
            )


class Copies:
    """Reads the digests of given keys directly from individual nodes, bypassing coordinators."""

    def __init__(self, session: Session, credentials: Credentials, keys: list[bytes]) -> None:
        self.ring = session.placement().ring
        self._nodes = NodeConnections(session.placement(), credentials, lambda: session.view)
        self._keys: dict[int, set[bytes]] = {}
        for key in keys:
            partition = partition_of(key, self.ring.partitions)
            self._keys.setdefault(partition, set()).add(key)

    async def at(self, node: bytes) -> Digests:
        """Return {key: state digest} for the tracked keys that `node` holds."""
        await self._nodes.reach([node])
        found: Digests = {}
        for partition in self._keys:
            found |= await self._page_by_page(node, partition)
        return found

    async def beside(self, node: bytes) -> Digests:
        """Return {key: state digest} for the tracked keys, from owners other than `node`."""
        found: Digests = {}
        for partition in self._keys:
            other = next(one for one in self.ring.owners(partition) if one != node)
            await self._nodes.reach([other])
            found |= await self._page_by_page(other, partition)
        return found

    async def _page_by_page(self, node: bytes, partition: int) -> Digests:
        wanted, found, after = self._keys[partition], Digests(), b""
        buckets = sorted(set(map(bucket_of, wanted)))
        while True:
            request = Enumerate(partition, buckets, after)
            page = await self._nodes.ask_owner(node, self.ring.epoch_of(partition), request)
            if not isinstance(page, Enumerated):
                raise SystemExit(f"expected a list of keys from the node, but got {page}")
            rows = zip(page.keys, page.digests, strict=True)
            found |= {key: digest for key, digest in rows if key in wanted}
            if page.last:
                return found
            after = page.keys[-1]

    def close(self) -> None:
        self._nodes.close()


def lacking(held: Mapping[bytes, bytes], wanted: Mapping[bytes, bytes]) -> int:
    """Count the keys in `wanted` that are missing from `held` or have a different digest there."""
    return sum(held.get(key) != digest for key, digest in wanted.items())


def brought_to(victim: str, before: Status, after: Status) -> int:
    """Count the keys that anti-entropy sent to the restarted node between two status reports."""
    sent = {node.name: node.repair["keys_sent"] for node in before.nodes}
    pulled = sum(int(n.repair["keys_received"]) for n in after.nodes if n.name == victim)
    pushes = (int(n.repair["keys_sent"] - sent[n.name]) for n in after.nodes if n.name != victim)
    return pulled + sum(pushes)


async def listens(session: Session, node: bytes, credentials: Credentials) -> None:
    """Wait until the node accepts a connection at its latest known address."""
    while True:
        record = session.view.nodes()[node]
        try:
            connection = await connect(record.host, record.port, credentials)
        except WireError:
            await asyncio.sleep(0.01)
            continue
        connection.close()
        return


async def equal(client: dynamo_ray.AsyncClient, cluster: dynamo_ray.Cluster) -> VerifyResult:
    return await verify(client.session, credentials_of(cluster.token))


async def heal(
    client: dynamo_ray.AsyncClient, cluster: dynamo_ray.Cluster, victim: str, keys: list[str]
) -> Healed:
    """Kill the node `victim`, overwrite `keys`, and time the repair after the node restarts."""
    node, credentials = cluster.config.member(victim).node, credentials_of(cluster.token)
    copies = Copies(client.session, credentials, [key.encode() for key in keys])
    before = cluster.status()
    cluster.kill_node(victim)
    for at in range(0, len(keys), BATCH):
        batch: dict[str | bytes, bytes] = dict.fromkeys(keys[at : at + BATCH], os.urandom(90))
        await client.put_many(batch, strict=True, timeout_s=10)
    wanted = await copies.beside(node)
    await listens(client.session, node, credentials)
    began = time.perf_counter()
    lacked = lacking(await copies.at(node), wanted)
    looked_s = time.perf_counter() - began
    while lacking(await copies.at(node), wanted):
        await asyncio.sleep(LOOK_S)
    there_s = time.perf_counter() - began
    while not (await equal(client, cluster)).are_equal:
        await asyncio.sleep(LOOK_S)
    equal_s = time.perf_counter() - began
    copies.close()
    await until_compared(cluster)
    brought = brought_to(victim, before, cluster.status())
    return Healed(victim, len(wanted), lacked, looked_s, there_s, equal_s, brought)


async def measure(given: argparse.Namespace, cluster: dynamo_ray.Cluster) -> list[Healed]:
    """Load the keys and run all rounds, killing a different node in each."""
    keys = [f"key:{i:012d}" for i in range(given.keys)]
    client = await dynamo_ray.connect_async(cluster.name)
    await load(client, keys, os.urandom(given.value_bytes))
    await until_compared(cluster)
    while not (await equal(client, cluster)).are_equal:
        await asyncio.sleep(1)
    ring = client.session.placement().ring
    rounds: list[Healed] = []
    for at in range(given.rounds):
        member = cluster.config.members[-1 - at % len(cluster.config.members)]
        partitions = ((key, partition_of(key.encode(), ring.partitions)) for key in keys)
        owned = [key for key, partition in partitions if member.node in ring.owners(partition)]
        rounds.append(await heal(client, cluster, member.name, owned[: given.differ]))
        print(f"round {at + 1} of {given.rounds}: {rounds[-1]}", flush=True)
        rounds[-1].check()
    await client.close()
    return rounds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--differ", type=int, default=1_000)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with own_ray() as folder, five_nodes("healing", folder / "nodes", limits=NO_HINTS) as cluster:
        rounds = asyncio.run(measure(options, cluster))
    print(
        f"{len(rounds)} rounds, {options.keys:,} keys, {options.differ:,} missed: repaired after"
        f" {spread([one.there_s for one in rounds], 1)} s, all copies equal after"
        f" {spread([one.equal_s for one in rounds], 1)} s"
    )


if __name__ == "__main__":
    main()
