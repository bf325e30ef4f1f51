"""Tests that simulated upgrades mostly begin at the last two releases, and imitate them."""

from collections import Counter
from contextlib import suppress

import pytest

from dynamo_ray.core.membership.levels import LATEST, Level
from dynamo_ray.core.messages.messages import ClientPut, Merge, PutDone, Refused
from dynamo_ray.errors import DynamoError
from dynamo_ray.sim.faults.releases import UNKNOWN_FIELD
from dynamo_ray.sim.plan import (
    CURRENT,
    LAST_RELEASE,
    RELEASE_BEFORE_LAST,
    Plan,
    draw_mixed_plan,
    with_shipped_settings,
)
from dynamo_ray.sim.run import Run
from dynamo_ray.sim.virtual.world import World
from dynamo_ray.sim.workloads.clients import Worker


@pytest.mark.extended
def test_most_upgrades_begin_at_the_last_two_releases():
    counts = Counter(draw_mixed_plan(World(seed)).release for seed in range(500))
    del counts[CURRENT]
    assert counts[LAST_RELEASE] > counts[RELEASE_BEFORE_LAST] > counts[Level.FIRST] > 0
    assert counts[LAST_RELEASE] + counts[RELEASE_BEFORE_LAST] > 0.7 * counts.total()
    assert LAST_RELEASE >= LATEST - 1


def test_usual_seeds_upgrade_from_the_last_two_releases_with_default_settings():
    plans = [draw_mixed_plan(World(seed)) for seed in range(40)]
    assert {LAST_RELEASE, RELEASE_BEFORE_LAST} < {one.release for one in plans if one.episodes}
    assert any(one.old_clients for one in plans)
    assert not all(one.is_recent for one in plans)


def test_checkers_excuse_only_what_a_release_does_not_promise():
    releases = Level.BLOCKS, Level.DIGESTS, Level.DRAINED
    runs = [Run(1, with_shipped_settings(Plan(release=one))) for one in releases]
    assert [run.cluster.limits.overwrites for run in runs] == [False, True, True]
    assert [run.cluster.limits.can_lose_machine for run in runs] == [False, False, True]


def messages_of_a_put(plan, before=None):
    with Run(1, plan, (), trace=True) as run:
        run.begin()
        if before is not None:
            before(run)
        run.world.run(1.5)
        worker = Worker(run.cluster, "client1")
        run.world.call(worker.process, worker.connect())
        with suppress(DynamoError):
            run.world.call(worker.process, worker.client.put(b"key", b"value"))
        return [message for *_, message in run.cluster.trace]


@pytest.mark.extended
@pytest.mark.parametrize("native", [False, True])
@pytest.mark.parametrize(
    "release, old_clients, windows",
    [
        (CURRENT, (), [True]),
        (Level.DRAINED, (), [True, False]),
        (Level.DRAINED, ("client1",), [False]),
    ],
    ids=["this release", "old coordinator", "old client"],
)
def test_release_0_9_neither_takes_nor_sends_a_window(native, release, old_clients, windows):
    plan = Plan(release=release, old_clients=old_clients, native=native, inline_serving=native)
    sent = messages_of_a_put(plan)
    assert [one.options.mint_by_ms > 0 for one in sent if isinstance(one, ClientPut)] == windows


@pytest.mark.extended
@pytest.mark.parametrize("native", [False, True])
@pytest.mark.parametrize("release", [Level.DIGESTS, Level.DRAINED])
def test_coordinator_of_0_8_reports_no_degraded_put(native, release):
    plan = Plan(nodes=4, partitions=1, release=release, native=native, inline_serving=native)
    sent = messages_of_a_put(plan, before=stop_two_owners)
    (done,) = (one for one in sent if isinstance(one, PutDone))
    assert bool(done.degraded) == (release == Level.DRAINED)


@pytest.mark.extended
@pytest.mark.parametrize("native", [False, True])
def test_node_of_0_8_refuses_a_copy_that_is_marked_as_needed(native):
    def upgrade_coordinators(run):
        stop_two_owners(run)
        run.cluster.installed = CURRENT
        for host in run.cluster.coordinators:
            host.stop()
            host.start()

    # Without room for hints, the stand-in gets only a copy that the put needs.
    plan = Plan(nodes=4, partitions=1, hint_bytes=1, release=Level.DIGESTS, native=native)
    sent = messages_of_a_put(plan, before=upgrade_coordinators)
    assert any(isinstance(one, Merge) and one.is_needed for one in sent)
    assert any(isinstance(one, Refused) and one.text == UNKNOWN_FIELD.text for one in sent)


def stop_two_owners(run):
    for name in run.cluster.owners(b"key")[:2]:
        run.cluster.node(name).stop()
