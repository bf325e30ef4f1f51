"""Simulations in which puts without a context suddenly take long, and none fails."""

import asyncio
from itertools import count

import pytest

from tests.sim.test_hedging import Caller, started

pytestmark = pytest.mark.extended


def overload(run):
    for member in run.cluster.members.values():
        member.process.callback_s = 0.004


def long_links(run):
    run.cluster.network.extra_delay_s = lambda source, target, size: 0.05


def narrow_links(run):
    free_at = {}

    def extra_delay_s(source, target, size):
        free_at[source] = max(free_at.get(source, 0), run.world.now) + size / 10e6
        return free_at[source] - run.world.now

    run.cluster.network.extra_delay_s = extra_delay_s


def slow_fsyncs(run):
    for node in run.cluster.nodes:
        node.computer.sync_s = 0.3


@pytest.mark.parametrize("timeout_s", [None, 2.0])
@pytest.mark.parametrize(
    "slow_down, callers, keys, size",
    [
        (overload, 64, 1, 10),
        (overload, 4, 200, 10),
        (long_links, 4, 1, 10),
        (long_links, 2, 200, 10),
        (narrow_links, 2, 1, 1_000_000),
        (slow_fsyncs, 8, 1, 10),
        (slow_fsyncs, 2, 100, 10),
    ],
)
def test_no_put_fails_while_the_cluster_can_answer_within_the_timeout(
    slow_down, callers, keys, size, timeout_s
):
    async def put_for(seconds):
        until = run.world.now + seconds
        while run.world.now < until:
            values = {f"k{next(numbers)}": bytes(size) for _ in range(keys)}
            await caller.worker.client.put_many(values, timeout_s=timeout_s)

    async def all_put():
        await asyncio.gather(*(put_for(2.0) for _ in range(callers)))

    with started(durability="synced" if slow_down is slow_fsyncs else "written") as run:
        caller, numbers = Caller(run), count()
        caller.time(Caller.overwrite, 0.2)
        slow_down(run)
        run.world.call(caller.worker.process, all_put(), 60)
        assert next(numbers) >= 2 * callers * keys


@pytest.mark.parametrize("timeout_s", [None, 2.0])
@pytest.mark.parametrize("pause_s", [0.5, 0.8, 1.2])
def test_put_outlasts_a_pause_of_all_nodes_that_is_shorter_than_its_timeout(pause_s, timeout_s):
    with started() as run:
        caller = Caller(run)
        caller.time(Caller.overwrite, 0.3)
        for node in run.cluster.nodes:
            node.process.pause()
            run.world.after(pause_s, None, node.process.resume)
        client, process = caller.worker.client, caller.worker.process
        run.world.call(process, client.put(b"key", b"value", timeout_s=timeout_s), 60)
        assert run.world.call(process, client.get(b"key"), 60).values == (b"value",)


def test_batch_outlasts_a_pause_of_all_nodes():
    with started() as run:
        caller = Caller(run)
        caller.time(Caller.overwrite, 0.3)
        for node in run.cluster.nodes:
            node.process.pause()
            run.world.after(1.0, None, node.process.resume)
        client, process = caller.worker.client, caller.worker.process
        run.world.call(process, client.put_many({b"a": b"1", b"b": b"2"}), 60)
        assert run.world.call(process, client.get(b"b"), 60).values == (b"2",)
