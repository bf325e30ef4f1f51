"""Tests that no change of a full shared value fails while one owner's disk stalls."""

import asyncio
from dataclasses import replace
from itertools import product

import pytest

from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.network import LinkQuality
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run, run_seed
from dynamo_ray.sim.workloads.clients import Worker

pytestmark = pytest.mark.extended

PLAN = Plan(
    nodes=4,
    coordinators=3,
    partitions=16,
    clients=0,
    timeout_ms=2000,
    timeout_max_s=10.0,
    durability="synced",
    siblings=3,
    link_quality=LinkQuality(delay_us=100, tail_us=50),
)
LARGE = "x" * 5000  # a larger value is not compacted at every removal
# Each story has the kind of value, its calls, and what it holds in the end.
STORIES = {
    "additions": ("set", [("add", item) for item in range(6)], set(range(6))),
    "removals": (
        "set",
        [("update", [LARGE, 1, 2, 3, 4]), ("add", 5), ("add", 6)]
        + [("remove", 1), ("discard", 9), ("remove", 2), ("remove", 3), ("remove", 5)],
        {LARGE, 4, 6},
    ),
    "assignments": (
        "dict",
        [("update", {"a": LARGE})] + [("update", {"b": number}) for number in range(5)],
        {"a": LARGE, "b": 4},
    ),
    "flag": ("flag", [("set",)] * 4 + [("clear",), ("set",)], True),
    "deletes": (
        "set",
        [("add", 1), ("add", 2), ("add", 3), ("delete_key",), ("delete_key",), ("add", 4)],
        {4},
    ),
}


def connected(run, name):
    app = Worker(run.cluster, name)
    run.world.call(app.process, app.connect())
    return app


@pytest.mark.parametrize("timeout_s", [None, 1.0])
@pytest.mark.parametrize("story", STORIES)
def test_each_change_succeeds_whichever_owner_stalls_before_it(story, timeout_s):
    kind, calls, expected = STORIES[story]
    with Run(1, PLAN, ()) as run:
        run.begin()
        app = connected(run, "app")
        client = app.client.with_options(timeout_s=timeout_s) if timeout_s else app.client
        for owner, stalls_at in product(range(3), range(2, 5)):
            key = b"%d %d" % (owner, stalls_at)
            shared = getattr(client, f"shared_{kind}")(key)
            computer = run.cluster.node(run.cluster.owners(key)[owner]).computer
            for number, (method, *arguments) in enumerate(calls):
                computer.stall("fsyncs" if number >= stalls_at else "")
                run.world.call(app.process, getattr(shared, method)(*arguments))
                run.world.run(0.1)
            computer.stall("")
            run.world.run(3)
            read = shared.is_set() if kind == "flag" else shared.read()
            assert run.world.call(app.process, read) == expected


@pytest.mark.parametrize("ttl_s", [None, 600])
@pytest.mark.parametrize("seed", range(3))
def test_concurrent_changes_succeed_while_an_owner_stalls(seed, ttl_s):
    async def change(shared, name):
        for number in range(4):
            await shared.add(f"{name}{number}")
            await asyncio.sleep(0.02)
        await shared.remove(f"{name}0")

    with Run(seed, replace(PLAN, siblings=4), ()) as run:
        run.begin()
        apps = {name: connected(run, name) for name in "abc"}
        for owner in range(3):
            key = b"%d" % owner
            sets = {name: app.client.shared_set(key, ttl_s=ttl_s) for name, app in apps.items()}
            run.world.call(apps["a"].process, sets["a"].add(LARGE))
            computer = run.cluster.node(run.cluster.owners(key)[owner]).computer
            computer.stall("fsyncs")
            tasks = [
                app.process.create_task(change(sets[name], name)) for name, app in apps.items()
            ]
            run.world.run(60, lambda tasks=tasks: all(task.done() for task in tasks))
            assert [task.exception() for task in tasks] == [None] * 3
            computer.stall("")
            run.world.run(3)
            expected = {LARGE, *(f"{name}{number}" for name in apps for number in (1, 2, 3))}
            assert run.world.call(apps["a"].process, sets["a"].read()) == expected


# The plans and faults of random simulations in which an addition failed, by seed.
FAILED_RUNS = {
    132: (
        Plan(
            nodes=4,
            zones=3,
            partitions=8,
            durability="synced",
            keys=9,
            clients=0,
            think_us=500000,
            timeout_ms=2000,
            repeats=0,
            odd_quorums=0.3,
            context_share=0.9,
            delete_share=0.0,
            many_share=0.0,
            link_quality=LinkQuality(
                delay_us=100,
                tail_us=50,
                slow_share=0.0,
                slow_us=50000,
                loss=0.0,
                kept_by_cut=0.5,
                split_share=0.02,
            ),
            append_us=50,
            sync_us=500,
            native=True,
            inline_serving=True,
            all_ticks=True,
            embedded=1,
            timeout_max_s=10.0,
            shared_clients=2,
            shared_kinds=("set", "dict"),
            siblings=3,
            compaction_period=7,
            small_bytes=0,
            spread=True,
            digest_above=150,
            batch_keys=200,
            short_segments=True,
        ),
        (
            Fault("isolate", "n2", 700000, 1150000, "n1 c1 c2 client1 app1"),
            Fault("backup", "", 1600000, 0),
            Fault("stall", "n1", 2550000, 2750000, "fsyncs"),
        ),
    ),
    139: (
        Plan(
            nodes=4,
            zones=2,
            partitions=8,
            keys=5,
            styles=("blind", "cart", "set", "cart", "blind"),
            clients=0,
            operations=18,
            think_us=500000,
            timeout_ms=2000,
            repeats=0,
            odd_quorums=0.3,
            delete_share=0.0,
            many_share=0.2,
            link_quality=LinkQuality(
                delay_us=100,
                tail_us=50,
                slow_share=0.0,
                slow_us=50000,
                loss=0.0,
                kept_by_cut=0.0,
                split_share=0.02,
            ),
            append_us=50,
            sync_us=500,
            all_ticks=True,
            hint_bytes=2000,
            timeout_max_s=10.0,
            newcomers=2,
            tombstone_ms=400,
            shared_clients=2,
            siblings=3,
            compaction_period=61,
            small_bytes=4096,
            busy_rate=0,
            batch_keys=400,
            short_segments=True,
        ),
        (Fault("stall", "n1", 700000, 2750000, "fsyncs"),),
    ),
}


@pytest.mark.parametrize("seed", FAILED_RUNS)
def test_simulation_with_a_full_set_and_a_stalled_disk_passes(seed):
    result = run_seed(seed, *FAILED_RUNS[seed])
    assert result.ok, result.report()
