"""Simulations in which one member's link is slow but keeps delivering, and no call fails."""

import pytest

from dynamo_ray import ConditionFailedError
from dynamo_ray.core.client.call import Call
from tests.sim.test_hedging import (
    KEYS,
    PATHS,
    UNNOTICED_S,
    Caller,
    calls_to,
    first_owner,
    hedgings,
    put_during_stall,
    started,
)

CALLS = [Caller.put, Caller.overwrite, Caller.add]
pytestmark = pytest.mark.extended


def delay(run, member, each_way_s, others=None):
    """Delay the data between `member` and `others`, or all its data. Replace any earlier delay."""
    host, hosts = member.process.host, {one.process.host for one in others or ()}

    def extra_delay_s(source, target, size):
        is_slow = host in (source, target) and (others is None or hosts & {source, target})
        return each_way_s if is_slow else 0.0

    member.process.network.extra_delay_s = extra_delay_s


def keep_reading(run, seconds):
    """Make all nodes send replies so often that none is ever silent."""

    async def get(caller, key):
        await caller.worker.client.get(key)

    Caller(run, "reader").start(get, seconds, 0.004)


async def put_large_batch(caller, key):
    batch = next(caller.numbers)
    await caller.worker.client.put_many({f"{batch}:{number}": b"v" for number in range(100)})


@pytest.mark.parametrize("path", ["inline", "in Python"])
@pytest.mark.parametrize("call", CALLS)
def test_node_that_reconnects_over_a_slow_link_does_not_pass_for_distant(call, path):
    with started(coordinators=1, **PATHS[path]) as run:
        caller, node = Caller(run), first_owner(run)
        caller.time(call, 0.4)
        delay(run, node, 0.1)
        node.process.network.reset(node.process.host)
        assert max(caller.time(call, 3, 0.05)) < UNNOTICED_S
        assert not run.cluster.coordinators[0].server.detector.suspected


@pytest.mark.parametrize("call", [*CALLS, put_large_batch])
def test_writes_avoid_a_node_whose_replies_keep_arriving_too_late_until_it_recovers(call):
    with started(coordinators=1) as run:
        caller, node = Caller(run), first_owner(run)
        keep_reading(run, 9)
        for tenths in range(1, 12):  # a queue fills gradually, without a silence
            delay(run, node, tenths / 10)
            run.world.run(0.4)
        assert not run.cluster.coordinators[0].server.detector.suspected
        assert max(caller.time(call, 4, 0.1)) < UNNOTICED_S
        delay(run, node, 0.0)
        run.world.run(6)
        assert not any(one.slow for one in hedgings(run))


@pytest.mark.parametrize("call", CALLS)
def test_coordinator_that_has_never_seen_the_link_healthy_avoids_it_too(call):
    with started() as run:
        delay(run, first_owner(run), 0.25)
        caller = Caller(run, is_embedded=True)
        run.world.run(4)
        assert max(caller.time(call, 2, 0.05)) < UNNOTICED_S


@pytest.mark.parametrize("is_exact", [False, True])
def test_write_leaves_a_coordinator_that_answers_pings_but_has_stalled_links_to_nodes(is_exact):
    async def write(caller, key):
        if is_exact:
            await caller.add(key)
        else:  # no get comes first, or that would meet the stall
            caller.values[key] = (b"%d" % next(caller.numbers),)
            await caller.worker.client.put(key, *caller.values[key])

    with started() as run:
        caller = Caller(run)
        caller.time(write, 0.4)
        delay(run, run.cluster.coordinators[0], 1.5, run.cluster.nodes)
        assert 2 / 3 < max(caller.time(write, 4, 0.02)) < 1.2
        for key in KEYS:  # the delayed attempts have arrived by now, and changed nothing
            run.world.call(caller.worker.process, caller.add(key) if is_exact else caller.put(key))


def test_node_that_restarts_farther_away_is_not_slow():
    with started(coordinators=1) as run:
        caller, node = Caller(run), first_owner(run)
        node.stop()
        delay(run, node, 0.02)
        node.start()
        caller.time(Caller.put, 5, 0.05)
        assert max(caller.time(Caller.put, 1)) > 0.04
        assert not any(one.slow for one in hedgings(run))


@pytest.mark.parametrize("is_renewal", [False, True])
def test_failed_condition_stays_certain_while_all_nodes_answer_slowly(is_renewal):
    with started(suspect_s=3.0) as run:
        caller = Caller(run)
        caller.time(lambda caller, _: caller.add(KEYS[0]), 0.4)
        nodes = {one.process.host for one in run.cluster.nodes}
        process, client = caller.worker.process, caller.worker.client
        process.network.extra_delay_s = lambda source, target, size: (
            1.3 if source in nodes and target not in nodes else 0.0
        )
        if is_renewal:
            write = client.exact.renew("absent", ttl_s=5)
        else:
            write = client.exact.put(KEYS[0], b"v", if_absent=True)
        with pytest.raises(ConditionFailedError):
            run.world.call(process, write)


def test_overdue_requests_are_hedged_within_the_budget(monkeypatch):
    hedges = calls_to(monkeypatch, Call, "_resend")
    with started(suspect_s=3.0) as run:
        put_during_stall(run, run.cluster.nodes, 1.5, 10, 16, b"")
    # The first request leaves its coordinator. The second shows that the other is no better.
    assert sum(len(rows) for _, why, rows, _ in hedges if why.name == "OVERDUE") == 16 + 64
