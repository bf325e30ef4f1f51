"""An expiry outlasts a restart. If a client has seen it, that holds whatever the clocks say."""

import asyncio
from functools import partial

import pytest

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.bulk import BulkProposer
from dynamo_ray.core.exact.content import has_value
from dynamo_ray.errors import OperationTimeoutError, UnavailableError
from dynamo_ray.sim import plan
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run
from tests.sim.caches import play

pytestmark = pytest.mark.extended


@pytest.fixture
def run():
    """A busy cluster, whose owners still hold the expired value of the key `lease`."""
    with Run(1, Plan(nodes=3, partitions=1, clients=0, busy_operations=0), ()) as run:
        run.begin()
        play(run, lambda exact: exact.put(b"lease", b"v", ttl_s=3))
        run.world.run(5)
        yield run


async def get(exact):
    return (await exact.get(b"lease")).value


async def wait(exact):
    return (await exact.wait(b"lease", after=1, timeout_s=1)).value


async def listing(exact):
    return [key async for key in exact.keys(b"l")]


@pytest.mark.parametrize("look", [get, wait, listing, None])
def test_restart_revives_no_expired_lease(run, look):
    assert look is None or not play(run, look)
    for node in run.cluster.nodes:
        node.stop(power_loss=True)
        node.set_clock(-3600 if look else 0)
        node.start()
    run.world.run(1)
    assert (play(run, listing), play(run, get)) == ([], None)


def test_key_listing_fails_if_paxos_cannot_commit_that_a_key_has_expired(run, monkeypatch):
    async def fails(exact):
        with pytest.raises(UnavailableError):
            await listing(exact)

    monkeypatch.setattr(Acceptor, "on_vote", lambda *_: [])
    monkeypatch.setattr(BulkProposer, "on_accept", lambda *_: [])
    play(run, fails)


def test_expired_key_is_not_shown_if_full_disks_cannot_record_its_expiry(run):
    for node in run.cluster.nodes:
        node.fill(True)

    async def fails(exact):
        for look in (listing, get):
            with pytest.raises((UnavailableError, OperationTimeoutError)):
                await look(exact)

    play(run, fails)
    for node in run.cluster.nodes:
        node.fill(False)
    run.world.run(2)
    assert (play(run, listing), play(run, get)) == ([], None)


@pytest.mark.parametrize("listings", [1, 4])
@pytest.mark.parametrize("limit", [{"batch_keys": 7}, {"in_flight": 1}], ids=str)
def test_listing_omits_expired_keys_even_if_the_cluster_limits_batch_size_or_concurrency(
    monkeypatch, limit, listings
):
    keys = [b"l%02d" % number for number in range(40)]
    live = keys[::19]

    async def fill(exact):
        for key in keys:
            await exact.put(key, b"v", ttl_s=None if key in live else 1)

    async def list_at_once(exact):
        return await asyncio.gather(*(listing(exact) for _ in range(listings)))

    monkeypatch.setattr(plan, "Limits", partial(plan.Limits, **limit))
    with Run(1, Plan(nodes=4, partitions=8, clients=0, busy_operations=0), ()) as run:
        run.begin()
        play(run, fill)
        run.world.run(2)
        assert play(run, list_at_once) == [live] * listings


def test_listing_repairs_a_replica_that_missed_deletes_and_still_returns_a_full_page_of_keys():
    keys = [b"l%02d" % number for number in range(9)]

    async def delete_six(exact):
        for key in keys[:6]:
            await exact.delete(key)

    async def first_two(exact):
        return [key async for key in exact.keys(b"l", limit=2)]

    with Run(1, Plan(nodes=3, partitions=1, clients=0), ()) as run:
        run.begin()
        stale, down, _ = run.cluster.nodes
        play(run, lambda exact: exact.put_many(dict.fromkeys(keys, b"v")))
        run.world.run(1)
        stale.stop(power_loss=True)
        play(run, delete_six)
        down.stop(power_loss=True)
        stale.start()
        run.world.run(3)
        assert play(run, first_two) == keys[6:8]
        acceptor = stale.node.exact.acceptor
        assert [key for key in keys if has_value(acceptor.register(0, key).content)] == keys[6:]
