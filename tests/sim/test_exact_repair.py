"""Simulations in which an owner misses writes of exact keys, and gets them without any read."""

import asyncio
from contextlib import contextmanager, suppress
from dataclasses import replace

import pytest

from dynamo_ray.admin.repair import repair
from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.bulk import BulkProposer
from dynamo_ray.core.exact.content import decode_content
from dynamo_ray.core.exact_repair import missed
from dynamo_ray.core.exact_repair.repairer import Repairer
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.node.status import repair_status
from dynamo_ray.errors import DynamoError
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.wire.keys import client_credentials, client_token
from tests.sim.caches import play

pytestmark = pytest.mark.extended

PLAN = Plan(nodes=3, partitions=2, clients=0, timeout_ms=2000, native=True, inline_serving=True)
KEYS = [b"k%d" % i for i in range(100)]


@contextmanager
def started(**changes):
    with Run(1, replace(PLAN, **changes), ()) as run:
        run.begin()
        put(run, b"old")
        run.world.run(0.5)
        yield run, *run.cluster.nodes
        assert not run.world.problems and not run.history.violations


def put(run, value, keys=KEYS):
    play(run, lambda exact: exact.put_many(dict.fromkeys(keys, value), timeout_s=2))


def run_repair(run):
    worker = Worker(run.cluster, "operator")
    credentials = client_credentials(client_token(run.cluster.secret))

    async def work():
        await repair(worker.client.session, credentials)

    worker.start(work())
    assert run.cluster.run(3, lambda: not worker.is_busy) and worker.error() is None


def held(host, keys=KEYS):
    acceptor = host.node.exact.acceptor
    count = len(acceptor.registers.maps)
    return [acceptor.register(partition_of(key, count), key)[1:] for key in keys]


def values(host):
    return {decode_content(content).value for _, content in held(host)}


def total(run, name):
    hosts = [host for host in run.cluster.nodes if host.is_serving]
    return sum(host.call_inside(host.server.summary)["exact"][name] for host in hosts)


def heal(run, limit_s=5):
    """Run until the first moment at which no node reports unhealed partitions."""
    assert run.cluster.run(limit_s, lambda: not total(run, "unhealed"))


@contextmanager
def down(run, host):
    host.stop()
    yield
    host.start()


@contextmanager
def stalled(run, host):
    host.process.pause()
    run.world.run(2)
    yield
    host.process.resume()


@contextmanager
def cut_off(run, host):
    for other in run.cluster.members.values():
        run.cluster.network.cut(host.name, other.name)
        run.cluster.network.cut(other.name, host.name)
    run.world.run(2)
    yield
    run.cluster.network.heal_all()


@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize("away", [down, stalled, cut_off])
def test_returning_owner_gets_writes_and_deletes_and_the_others_change_nothing(away, native):
    with started(native=native) as (run, first, _, third):
        keys = [*KEYS, b"new"]
        with away(run, third):
            put(run, b"new", keys[50:])
            play(run, lambda exact: exact.delete_many(KEYS[:10]))
            run.world.run(1)
            before = held(first, keys)
            assert total(run, "unhealed")
        heal(run)
        assert total(run, "healed") == 61
        assert held(third, keys) == held(first, keys) == before


def test_owner_heals_from_one_other_owner_while_the_third_is_down():
    with started() as (run, first, second, third):
        with down(run, third):
            put(run, b"new")
            first.stop()
            before = [content for _, content in held(second)]
        run.world.run(4)
        assert held(third) == held(second) and [content for _, content in held(third)] == before
        first.start()
        heal(run)
        assert held(first) == held(third)


@pytest.mark.parametrize("max_keys", [missed.MAX_KEYS, 5])
def test_writes_that_an_owner_refuses_after_its_restart_are_healed(monkeypatch, max_keys):
    monkeypatch.setattr(missed, "MAX_KEYS", max_keys)
    with started(partitions=1) as (run, *_):
        last = run.cluster.node(run.cluster.owners(KEYS[0])[2])
        with down(run, last):
            pass
        run.world.run(3)
        put(run, b"new")
        run.world.run(1)
        assert values(last) == {b"new"} and total(run, "healed") == len(KEYS)


def test_full_owner_stays_unhealed_until_it_has_room():
    with started(partitions=1) as (run, *_):
        last = run.cluster.node(run.cluster.owners(KEYS[0])[2])
        last.set_shortage("all memory")
        put(run, b"longer")
        run.world.run(5)
        assert values(last) == {b"old"} and total(run, "unhealed")
        last.set_shortage("")
        heal(run)
        assert values(last) == {b"longer"}


@pytest.mark.parametrize("is_demanded", [True, False])
def test_unreported_loss_is_found_by_a_repair_or_the_next_period(monkeypatch, is_demanded):
    monkeypatch.setattr(Repairer, "_report", lambda *_: [])
    with started(repair_s=20.0) as (run, _, _, third):
        with cut_off(run, third):
            put(run, b"new")
            run.world.run(6)  # the messages that the network holds expire
        run.world.run(2)
        assert values(third) == {b"old"}
        if is_demanded:
            run_repair(run)
        else:
            run.world.run(15)
        assert values(third) == {b"new"} and not repair_status(third.node)["failed"]


def test_owner_is_healed_although_the_proposers_restart_before_they_report():
    with started() as (run, first, second, third):
        with cut_off(run, third):
            put(run, b"new")
            first.stop()
            second.stop()
        first.start()
        second.start()
        run.world.run(4)
        assert values(third) == {b"new"}


def test_keys_stay_unhealed_until_values_without_tombstones_are_gone():
    with started(tombstone_ms=2000, real_storage=True) as (run, first, _, third):
        with down(run, third):
            play(run, lambda exact: exact.delete_many(KEYS))
            run.world.run(10)
            assert not any(accepted for accepted, _ in held(first))
        heal(run, 15)
        assert values(first) == values(third) == {None}


def test_hot_keys_count_as_healed_while_they_are_written():
    async def count(worker):
        for _ in range(10_000):
            await asyncio.gather(*[worker.client.exact.add(b"hot%d" % (i % 2)) for i in range(3)])

    with started(repair_s=0.5) as (run, _, _, third):
        worker = Worker(run.cluster, "counter")
        with down(run, third):
            put(run, b"new")
            worker.start(count(worker))
            run.world.run(0.3)
        heal(run)
        run.world.run(0.5)
        assert not run.cluster.run(2.5, lambda: total(run, "unhealed") > 0)
        assert worker.is_busy and values(third) == {b"new"}


def test_only_missed_keys_are_read_and_the_rate_limit_holds(monkeypatch):
    with started() as (run, first, _, third):
        with cut_off(run, third):
            put(run, bytes(5000), KEYS[:20])
            third.node.on_rate_limits(10_000, 10_000)
            read, vote = set(), Acceptor.on_vote
            monkeypatch.setattr(Acceptor, "on_vote", lambda *a: read.update(a[2].keys) or vote(*a))
        run.world.run(4)
        assert 0 < total(run, "healed") < 20
        third.node.on_rate_limits(10**8, 10**8)
        heal(run, 1)
        assert held(third) == held(first) and read == set(KEYS[:20])


def test_rebuild_of_a_lost_disk_obeys_the_rate_limit():
    with started(real_storage=True) as (run, first, _, third):
        put(run, bytes(1000))
        with down(run, third):
            third.damage("wipe", "")
        assert run.cluster.run(1, lambda: third.is_serving)
        third.node.on_rate_limits(5000, 5000)
        run.world.run(5)
        assert total(run, "without_votes")
        third.node.on_rate_limits(10**8, 10**8)
        heal(run)
        assert held(third) == held(first)


def test_new_cluster_is_healed_within_a_few_ticks():
    with Run(1, replace(PLAN, partitions=256), ()) as run:
        run.begin()
        run.world.run(5 * PLAN.tick_s)
        assert not run.cluster.run(1, lambda: total(run, "unhealed") > 0)


def test_slow_rebuild_of_ordinary_keys_does_not_hold_up_the_votes():
    with Run(1, replace(PLAN, partitions=16), ()) as run:
        run.begin()
        put(run, b"old")
        nodes = run.cluster.nodes
        worker, lost = Worker(run.cluster, "loader"), nodes[2]

        async def load():
            await worker.client.put_many(dict.fromkeys(KEYS, bytes(15_000)))

        worker.start(load())
        run.world.run(3)
        lost.stop()
        lost.damage("wipe", "")
        lost.start()
        assert run.cluster.run(5, lambda: lost.is_serving)
        for node in nodes:
            node.node.on_rate_limits(30_000, 1)
        assert run.cluster.run(6, lambda: len(lost.node.exact.acceptor.voting) == 16)
        assert len(lost.replica.in_doubt) > 4


def test_cutoffs_are_cleared_soon_after_an_owner_was_full_for_long():
    with started(partitions=1, tombstone_ms=8000) as (run, *nodes):
        nodes[2].fill(True)
        play(run, lambda exact: exact.delete_many(KEYS))
        run.world.run(50)
        assert nodes[0].node.exact.acceptor.cutoffs
        nodes[2].fill(False)
        assert run.cluster.run(8, lambda: not any(x.node.exact.acceptor.cutoffs for x in nodes))


def test_proposer_that_gave_up_before_its_own_vote_gets_what_the_others_accepted(monkeypatch):
    with started(partitions=1, coordinators=1, inline_serving=False) as (run, *_):
        proposer, *others = map(run.cluster.node, run.cluster.owners(b"new"))
        network, usual = run.cluster.network, BulkProposer._may_vote_first

        def delay_votes(self, accept):
            for other in others:
                network.cut(other.name, proposer.name)
            run.world.after(0, None, run.cluster.coordinators[0].process.pause)  # it would hedge
            run.world.after(0.35, None, network.heal_all)
            return usual(self, accept)

        async def write(exact):
            with suppress(DynamoError):
                await exact.put(b"new", b"value", timeout_s=0.1)

        monkeypatch.setattr(BulkProposer, "_may_vote_first", delay_votes)
        play(run, write)
        run.world.run(3)
        [(_, content)] = held(proposer, [b"new"])
        assert content and decode_content(content).value == b"value"
