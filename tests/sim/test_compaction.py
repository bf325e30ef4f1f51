"""Simulations of whole clusters in which exact keys expire or are deleted while a node is down."""

import asyncio
from dataclasses import replace

import pytest

from dynamo_ray.core.exact.cutoffs import Compactor
from dynamo_ray.core.scan import ranging
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.run import Run, run_seed
from tests.sim.caches import CACHE, RETENTION_S, play

pytestmark = pytest.mark.extended

MS = 1000


def entries(host) -> int:
    exact = host.node.exact
    return sum(map(len, exact.registers.maps)) + exact.tracked_keys


def test_memory_of_deleted_keys_is_freed_even_while_a_node_is_down() -> None:
    with Run(1, CACHE, ()) as run:
        run.begin()
        *up, down = run.cluster.nodes
        play(run, lambda exact: exact.put_many({b"lasting:%d" % i: b"v" for i in range(20)}))
        down.stop()
        sizes = []

        async def fill_cache(exact):
            for second in range(20 * RETENTION_S):
                await exact.put_many({b"%d:%d" % (second, i): b"v" for i in range(25)}, ttl_s=1)
                await asyncio.sleep(1)
                sizes.append(max(map(entries, up)))

        play(run, fill_cache)
        # Each key has a register and an entry in the sweeper's index. 1,000 keys were written.
        assert max(sizes) < 2 * (20 + 25 * 4 * RETENTION_S)
        down.start()
        run.world.run(8 * RETENTION_S)
        assert [entries(host) for host in run.cluster.nodes] == [20 + CACHE.partitions] * 3
        assert not any(host.node.exact.acceptor.cutoffs for host in run.cluster.nodes)


def keys_after_a_swap_of_the_node_that_is_down() -> tuple[list[bytes], list[bytes]]:
    """Return the keys that gets and a listing find, with an outdated owner in their majority."""
    keys = [b"k%d" % i for i in range(12)]

    async def read(exact):
        found = await exact.get_many(keys)
        return [key for key in keys if found[key].value is not None]

    async def listing(exact):
        return [key async for key in exact.keys(b"k")]

    with Run(1, CACHE, ()) as run:
        run.begin()
        first, second, third = run.cluster.nodes
        play(run, lambda exact: exact.put_many(dict.fromkeys(keys, b"old")))
        run.world.run(1)
        third.stop()
        play(run, lambda exact: exact.delete_many(keys[1:]))
        run.world.run(5 * RETENTION_S)
        assert entries(second) == 1 + CACHE.partitions
        first.stop()
        second.stop(power_loss=True)
        second.start()
        third.start()
        run.world.run(2)
        listed = play(run, listing)
        return play(run, read), listed


def test_deleted_keys_stay_deleted_when_the_outdated_node_returns(monkeypatch) -> None:
    assert keys_after_a_swap_of_the_node_that_is_down() == ([b"k0"], [b"k0"])
    monkeypatch.setattr(ranging.PrefixListing, "_drop_removed", lambda *_: None)
    assert len(keys_after_a_swap_of_the_node_that_is_down()[1]) == 12


def test_histories_are_linearizable_while_nodes_take_turns_to_be_down(seeds, monkeypatch) -> None:
    begun, begin = [], Compactor.begin
    monkeypatch.setattr(Compactor, "begin", lambda *args: begun.append(1) or begin(*args))
    plan = replace(CACHE, exact_clients=2, exact_keys=6, exact_ttl_share=0.7, think_us=200 * MS)
    schedule = [
        Fault("power", f"n{1 + i % 3}", at_us=(300 + 2000 * i) * MS, for_us=1900 * MS)
        for i in range(3)
    ]
    for seed in range(max(4, len(seeds) // 20)):
        result = run_seed(seed, replace(plan, operations=30, tombstone_ms=300), schedule)
        assert result.ok, result.report()
    assert len(begun) > 10
