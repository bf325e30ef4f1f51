"""Tests that a put falls back to the slow path correctly while the routing changes."""

import asyncio
from dataclasses import replace

import pytest

from dynamo_ray.core.coordination.get import Get
from dynamo_ray.core.membership.ring import reclaim
from dynamo_ray.core.messages.messages import ClientGet, Merge, Mint
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.wire.frames import HEADER_BYTES
from tests.native.coordinator_paths import MEMBERS, NODES, RING, Cluster, compiled, puts
from tests.native.coordinator_paths import clock as clock  # a fixture

pytestmark = [compiled, pytest.mark.extended]
PUT = replace(puts(3), options=RequestOptions(2, False))


def mints_of(cluster):
    return [node for node, said in cluster.said if said[HEADER_BYTES + 1] == Mint.KIND]


def suspect_during_fallback(cluster, nodes):
    """Change the routing as an earlier fallback among the same results may."""
    fast_path = cluster.server._fast_path
    fast_path._compiled.fall_back()
    results = fast_path._compiled.end()
    cluster.suspect(frozenset(nodes))
    fast_path._finish(results)
    cluster.gather_all()


def test_answered_put_is_not_minted_again_if_its_minter_is_suspected_during_its_fallback(clock):
    async def scenario():
        cluster = Cluster(clock, True)
        cluster.ask_by_wire([(0, PUT)])
        while not cluster.answers:
            cluster.pass_on([0], "")
        suspect_during_fallback(cluster, mints_of(cluster))
        assert cluster.left == len(mints_of(cluster)) == len(cluster.answers) == 1

    asyncio.run(scenario())


@pytest.mark.parametrize("is_minter_suspected", [False, True])
def test_mint_in_flight_still_counts_if_nodes_are_suspected_during_the_fallback(
    clock, is_minter_suspected
):
    async def scenario():
        cluster = Cluster(clock, True)
        cluster.ask_by_wire([(0, PUT)])
        (minter,) = mints_of(cluster)
        suspect_during_fallback(cluster, {minter} if is_minter_suspected else {*NODES} - {minter})
        while due := [at for at, (node, *_) in enumerate(cluster.waiting) if node != minter]:
            cluster.pass_on(due[:1], "")
        assert [one.failures for _, one in cluster.answers] == [[]] * is_minter_suspected

    asyncio.run(scenario())


def test_copy_at_a_node_that_is_removed_during_the_fallback_does_not_count(clock):
    async def scenario():
        cluster = Cluster(clock, True)
        cluster.ask_by_wire([(0, PUT)])
        cluster.pass_on([0], "")
        (minter,), fast_path = mints_of(cluster), cluster.server._fast_path
        fast_path._compiled.fall_back()
        results = fast_path._compiled.end()
        ring = reclaim(RING, [member for member in MEMBERS if member.node != minter])
        cluster.server.ordinary.on_ring(ring)
        fast_path._finish(results)
        cluster.gather_all()
        copies = [
            node for node, said, *_ in cluster.waiting if said[HEADER_BYTES + 1] == Merge.KIND
        ]
        assert mints_of(cluster) == [minter] and sorted(copies) == sorted({*NODES} - {minter})
        cluster.pass_on([0], "")
        assert not cluster.answers

    asyncio.run(scenario())


def test_changes_during_a_fallback_are_not_told_again_to_other_requests(clock, monkeypatch):
    async def scenario():
        cluster, told = Cluster(clock, True), []
        fast_path, cluster.server._fast_path = cluster.server._fast_path, None
        cluster.ask(1, ClientGet(puts(3).keys, RequestOptions(3, False)))
        cluster.server._fast_path = fast_path
        cluster.ask_by_wire([(0, PUT)])
        monkeypatch.setattr(Get, "on_suspected", lambda get, node: told.append(node) or [])
        suspect_during_fallback(cluster, minters := mints_of(cluster))
        assert told == minters

    asyncio.run(scenario())
