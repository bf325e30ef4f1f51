"""Simulations in which many callers of several programs put one key at once, without a context."""

import asyncio
from random import Random

import pytest

from dynamo_ray.client.arguments import put_row
from dynamo_ray.sim.workloads.clients import Worker
from tests.sim.test_hedging import PATHS, started

KEY = b"user:hot"
PROGRAMS = 5
WAYS = pytest.mark.parametrize("is_embedded", [False, True], ids=["pool", "client"])
SLOW = pytest.mark.slow
pytestmark = pytest.mark.extended


def programs_of(run, is_embedded):
    programs = [Worker(run.cluster, f"app{number}") for number in range(PROGRAMS)]
    for one in programs:
        one.is_embedded = is_embedded
        run.world.call(one.process, one.connect())
    for one in programs * 8:  # the members learn how long answers usually take
        run.world.call(one.process, one.client.put(b"user:other", b"v"))
        run.world.run(0.02)
    return programs


def race(run, programs, writers, puts, gap_s, read):
    """Let each writer make `puts` after random gaps, beside readers. Return all results."""
    random, written = Random(1), []

    async def write(client, writer):
        for number in range(puts):
            await asyncio.sleep(gap_s * random.random())
            written.append(await client.put(KEY, b"%d.%d" % (writer, number)))

    async def keep_reading(client):
        while not all(task.done() for task in writing):
            read(await client.get(KEY))
            await asyncio.sleep(gap_s / 20)

    of_writers = enumerate(programs * (writers // PROGRAMS))
    writing = [run.world.start(one.process, write(one.client, at)) for at, one in of_writers]
    tasks = writing + [run.world.start(one.process, keep_reading(one.client)) for one in programs]
    assert run.cluster.run(30, lambda: all(task.done() for task in tasks))
    for task in tasks:
        task.result()
    return written


def values_of(run, program):
    return run.world.call(program.process, program.client.get(KEY, r=3, strict=True)).values


@WAYS
@pytest.mark.parametrize(
    "path, gap_s",
    [
        ("inline", 0.0),
        ("inline", 0.05),
        ("in Python", 0.0),
        pytest.param("in Python", 0.05, marks=SLOW),
    ],
)
def test_thousand_writers_leave_one_value_at_all_times(path, is_embedded, gap_s):
    with started(nodes=4, coordinators=3, **PATHS[path]) as run:
        programs, seen = programs_of(run, is_embedded), []
        written = race(run, programs, 1000, 2, gap_s, lambda found: seen.append(found.value))
        assert len(written) == 2000 and not any(one.degraded for one in written)
        assert len(set(seen)) > 2
        (last,) = values_of(run, programs[0])
        assert last.endswith(b".1")


@WAYS
@pytest.mark.parametrize("path", ["inline", pytest.param("in Python", marks=SLOW)])
@pytest.mark.parametrize("fault", ["hangs", "dies"])
@pytest.mark.parametrize("gap_s", [0.05, pytest.param(0.6, marks=SLOW)], ids=["dense", "lasting"])
def test_hot_key_stays_writable_while_its_minter_fails(path, is_embedded, fault, gap_s):
    with started(nodes=4, coordinators=3, **PATHS[path]) as run:
        programs = programs_of(run, is_embedded)
        node = run.cluster.node(run.cluster.owners(KEY)[0])
        process = node.process
        begin, end = (
            (process.pause, process.resume) if fault == "hangs" else (node.stop, node.start)
        )
        run.world.after(gap_s / 2, None, begin)
        run.world.after(2 * gap_s, None, end)
        written = race(run, programs, 500, 4, gap_s, lambda found: None)
        assert not any(one.degraded for one in written)
        assert run.cluster.run(20, run.cluster.is_quiet)
        run.world.run(3)
        run.world.call(programs[0].process, programs[0].client.put(KEY, b"last"))
        assert values_of(run, programs[0]) == (b"last",)


def all_put(client, keys):
    async def puts():
        return await asyncio.gather(*(client.put(key, b"small") for key in keys))

    return puts()


@pytest.mark.parametrize("keys", [[KEY] * 80, [b"user:%d" % n for n in range(6)]], ids=len)
def test_small_puts_succeed_if_large_values_overtake_them(keys):
    with started(partitions=1) as run:
        slow, quick, *_ = programs_of(run, False)
        run.world.call(slow.process, all_put(slow.client, [b"user:other"] * 80))
        small = run.world.start(slow.process, all_put(slow.client, [*keys, b"user:apart"]))
        run.world.run(0.0001)
        slow.process.pause()
        run.world.run(0.002)
        for key in {*keys}:
            run.world.call(quick.process, quick.client.put(key, bytes(1_000_000)))
        slow.process.resume()
        assert run.cluster.run(30, small.done) and small.result()
        for key, value in (keys[-1], bytes(1_000_000)), (b"user:apart", b"small"):
            assert run.world.call(quick.process, quick.client.get(key)).values == (value,)


def test_many_writers_of_a_key_with_a_long_clock_succeed():
    async def add_markers(client):
        for _ in range(70):
            row = put_row(KEY, b"v", (await client.get(KEY)).context, None)
            await client._write(row, client._options(client._put_options).again())
        await client.put_many({b"user:%d" % n: b"v" for n in range(8000)})  # widens the window

    with started() as run:
        program, *_ = programs_of(run, False)
        run.world.call(program.process, add_markers(program.client))
        run.world.call(program.process, all_put(program.client, [KEY] * 1000))
        assert values_of(run, program) == (b"small",)
