"""Tests that a coordinator's fast path keeps mints within their window (rule no-late-mints)."""

import asyncio
from dataclasses import replace

import pytest

from dynamo_ray.core.coordination.get import Get
from dynamo_ray.core.membership.ring import reclaim
from dynamo_ray.core.messages.messages import LAPSED, ClientGet, Code, Merge, Mint, PutDone, Refused
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.frames import HEADER_BYTES
from tests.native.coordinator_paths import MEMBERS, NODES, RING, Cluster, compiled, counted, puts
from tests.native.coordinator_paths import clock as clock  # a fixture
from tests.native.node_paths import NOW_MS

pytestmark = [compiled, pytest.mark.extended]
PATHS = pytest.mark.parametrize("with_fast_path", [True, False], ids=["C", "Python"])


def put_within(window_ms):
    return replace(puts(3), options=RequestOptions(2, False, mint_by_ms=NOW_MS + window_ms))


def mints_of(cluster):
    return [node for node, said in cluster.said if said[HEADER_BYTES + 1] == Mint.KIND]


@PATHS
@pytest.mark.parametrize("is_framed", [True, False])
@pytest.mark.parametrize("pause_s", [0, 5])
def test_mint_expires_with_the_window_even_if_the_coordinator_is_paused_before_it_sends(
    clock, with_fast_path, is_framed, pause_s, monkeypatch
):
    def paused(usual):
        def after_a_pause(connection, *arguments):
            clock.now = NOW_MS / 1000 + pause_s
            return usual(connection, *arguments)

        return after_a_pause

    async def scenario():
        cluster = Cluster(clock, with_fast_path)
        for name in "open_calls", "remote_expiry":
            monkeypatch.setattr(Connection, name, paused(getattr(Connection, name)))
        if is_framed:
            cluster.ask_by_wire([(0, put_within(30))])
        else:
            cluster.ask(0, put_within(30))
        assert cluster.begun == with_fast_path
        assert cluster.expiries in ([NOW_MS + 29], [NOW_MS + 30])

    asyncio.run(scenario())


@PATHS
def test_lapsed_put_reaches_no_node_and_counts_as_no_failure(clock, with_fast_path):
    async def scenario():
        cluster = Cluster(clock, with_fast_path)
        cluster.ask_by_wire([(0, put_within(0))])
        assert cluster.answers == [(0, Refused(Code.EXPIRED, LAPSED))] and not cluster.said
        assert not any(row[-1] for row in counted(cluster)["dynamo_operations_total"])

    asyncio.run(scenario())


@PATHS
def test_success_is_held_for_the_mint_on_a_lost_connection(clock, with_fast_path):
    async def scenario():
        cluster = Cluster(clock, with_fast_path)
        cluster.ask_by_wire([(0, put_within(30))])
        cluster.lose(mints_of(cluster)[0])
        cluster.gather_all()
        cluster.drain(together=False)
        while not cluster.answers and clock.now < NOW_MS / 1000 + 1:
            cluster.pass_a_millisecond()
        assert type(done := cluster.answers[0][1]) is PutDone and not done.failures
        assert clock.now * 1000 - NOW_MS == pytest.approx(31.5, abs=1)

    asyncio.run(scenario())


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
        cluster.ask_by_wire([(0, put_within(30))])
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
        cluster.ask_by_wire([(0, put_within(30))])
        (minter,) = mints_of(cluster)
        suspect_during_fallback(cluster, {minter} if is_minter_suspected else {*NODES} - {minter})
        while due := [at for at, (node, *_) in enumerate(cluster.waiting) if node != minter]:
            cluster.pass_on(due[:1], "")
        assert not cluster.answers
        for _ in range(32):
            cluster.pass_a_millisecond()
        assert [one.failures for _, one in cluster.answers] == [[]] * is_minter_suspected

    asyncio.run(scenario())


def test_copy_at_a_node_that_is_removed_during_the_fallback_does_not_count(clock):
    async def scenario():
        cluster = Cluster(clock, True)
        cluster.ask_by_wire([(0, put_within(30))])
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
        cluster.ask_by_wire([(0, put_within(30))])
        monkeypatch.setattr(Get, "on_suspected", lambda get, node: told.append(node) or [])
        suspect_during_fallback(cluster, minters := mints_of(cluster))
        assert told == minters

    asyncio.run(scenario())
