"""Randomised test of slot transfers under message loss, disk faults and restarts.

Each partition has a single copy, so no other owner can hide a lost write.
"""

from random import Random
from typing import Any

import pytest

from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.messages import Merge, Merged, Mint, Minted
from dynamo_ray.core.messages.repair import (
    CommitTransfer,
    Compare,
    Compared,
    CompareLeaves,
    Enumerate,
    LeafDigests,
    ListFingerprints,
    Offer,
    Offered,
    TransferCommitted,
)
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.version import siblings
from tests.core.histories import ticket
from tests.core.transfers import CLIENT, MEMBERS, World

NODES = tuple(member.node for member in MEMBERS)
ASKED = Offer, Compare | CompareLeaves, Enumerate | ListFingerprints, Merge, CommitTransfer
ANSWERED = Offered, Compared | LeafDigests, Merged, TransferCommitted
KEYS = 20


class Moving:
    """A cluster with random transfer requests and faults, and a client that keeps writing."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.partitions = self.rng.choice((2, 5, 20))
        owners = tuple(self.rng.choices(NODES[:2], k=self.partitions))
        ring = Ring(self.partitions, 1, MEMBERS, owners)
        self.world = World(ring, {node: [{} for _ in owners] for node in NODES})
        self.writes = 0
        self.acknowledged: dict[tuple[int, bytes], bytes] = {}

    def write(self) -> None:
        """Write the next number to a random partition, at each node that claims to own it."""
        world, partition = self.world, self.rng.randrange(self.partitions)
        self.writes += 1
        key, value = b"%d" % self.rng.randrange(KEYS), b"%08d" % self.writes
        put_id = value * 2 + ticket(self.writes)
        put = Mint([key], [partition], [value], [CONCURRENT], [put_id], [0], b"")
        for node in world.owners(partition):
            epoch = world.placements[node].ring.epoch_of(partition)
            world.answers.clear()
            request = CLIENT, put, world.now_ms + 1000, world.now_ms, 0, epoch
            world.perform(node, world.nodes[node].on_request(*request))
            if world.answers and isinstance(world.answers[0], Minted):
                self.acknowledged[partition, key] = value

    def happen(self) -> None:
        """Apply one random event: a transfer request, a view exchange, a fault or a restart."""
        world, rng, node = self.world, self.rng, self.rng.choice(NODES)

        def some(of: tuple[Any, ...]) -> tuple[Any, ...]:
            return tuple(rng.sample(of, rng.choice((0, 0, 1, 2))))

        match rng.randrange(7):
            case 0:
                slots = rng.sample(range(self.partitions), rng.randint(1, self.partitions))
                moves = [(slot, rng.choice(NODES)) for slot in slots]
                stamp = b"%d" % self.writes
                world.learn(node, world.placements[node].with_transfer_requests(moves, stamp))
            case 1:
                world.tell()
            case 2:
                world.lost, world.muted = some(ASKED), some(ANSWERED)
            case 3:
                world.full, world.away = set(some(NODES)), frozenset(some(NODES))
            case 4:
                world.slow.add(node)
            case 5:
                world.advance(node)
            case _:  # kill and restart; the acknowledged writes are in the log
                world.advance(node)
                world.start(node)

    def heal(self) -> None:
        """End all faults and run the cluster until no transfer is pending."""
        world = self.world
        world.lost = world.muted = ()
        world.full, world.away = set(), frozenset()
        for node in NODES:
            world.advance(node)
        for _ in range(20):
            world.run(10)
            world.tell()
            if not world.placements[NODES[0]].under_way:
                break


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(16))
def test_parallel_transfers_under_random_faults_lose_no_acknowledged_write(seed: int) -> None:
    at = Moving(seed)
    for _ in range(80):
        at.happen()
        for _ in range(at.rng.choice((0, 3, 30))):
            at.write()
        at.world.tick(passed_ms=at.rng.choice((100, 100, 400, 3500)))
    at.heal()
    placed = at.world.placements[NODES[0]]
    assert not placed.under_way and at.world.published and at.acknowledged
    for (partition, key), value in at.acknowledged.items():
        assert at.world.owners(partition) == {placed.ring.slots[partition]}
        held = at.world.held(placed.ring.slots[partition], partition)[key]
        assert siblings(held) == 1 and held.endswith(value), (partition, key)
