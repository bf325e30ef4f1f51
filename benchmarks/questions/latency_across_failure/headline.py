"""Measures the README's table in one run: speed and tails of stores that hold a million keys."""

import random
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from statistics import median
from time import perf_counter
from typing import Any

import uvloop

import dynamo_ray
from benchmarks.harness.faults import HUNG, KILLED, Fault
from benchmarks.harness.report import markdown, number
from benchmarks.harness.retries import until
from benchmarks.harness.schedule import RECOVER_S
from benchmarks.harness.scheduled_stores import Dynamo
from benchmarks.harness.workloads import VALUE, closed_loop, idle_cores
from benchmarks.questions.latency_across_failure.clusters import NAME
from benchmarks.questions.latency_across_failure.rounds import Servers
from benchmarks.questions.latency_across_failure.sentinel import HOST, WatchedRedis
from benchmarks.questions.latency_across_failure.table import Results, Speed, tail_s

STORED = 1_000_000
CLIENT_COORDINATES = 'with `coordination="client"`'
FAULTS = {
    "dynamo_ray": {"node": (KILLED, HUNG)},
    CLIENT_COORDINATES: {"node": (KILLED, HUNG)},
    "Redis": {"master": (KILLED, HUNG)},
}
HEADS = {"Redis": "Redis with two replicas"}
IN_FLIGHT = 64
QUIET_CORES = 0.5
TAILS = {
    None: "99.9th percentile, healthy",
    KILLED: "the same if a node, or the master, is killed",
    HUNG: "the same if it hangs for {hang_s:g} s",
}


def measure_speed(store: Servers, keys: Sequence[bytes], seconds: float, how: str) -> Speed:
    """Time calls without pauses on random keys. `how` is the option `coordination`."""
    _wait_until_quiet()
    gets_s, puts_s, ends = [], [], perf_counter() + seconds
    while (began := perf_counter()) < ends:
        key = random.choice(keys)
        context: Any = store.get(key)
        read = perf_counter()
        store.put(key, VALUE, context)
        gets_s.append(read - began)
        puts_s.append(perf_counter() - read)
    rates = uvloop.run(_rates(store, keys, seconds, how))
    _wait_until_quiet()
    return Speed(median(gets_s), median(puts_s), *rates)


def _wait_until_quiet() -> None:
    """Wait for the end of the snapshots, or the rewrites of logs, that many writes have caused."""

    def is_quiet() -> bool:
        return all(sum(uvloop.run(idle_cores()).values()) < QUIET_CORES for _ in range(3))

    until(is_quiet, "the servers to be idle", RECOVER_S)


async def _rates(store: Servers, keys: Sequence[bytes], seconds: float, how: str) -> list[float]:
    rates = []
    async with _concurrent_calls(store, how) as (get, put):
        for call in (
            lambda _: get(random.choice(keys)),
            lambda _: put(random.choice(keys), VALUE),
        ):
            await closed_loop(call, IN_FLIGHT, STORED, seconds / 8)
            latencies, elapsed = await closed_loop(call, IN_FLIGHT, STORED, seconds / 2)
            rates.append(len(latencies) / elapsed)
    return rates


@asynccontextmanager
async def _concurrent_calls(store: Servers, how: str) -> AsyncIterator[tuple[Any, Any]]:
    """Yield the get and the put of the store's quickest asyncio client."""
    if isinstance(store, Dynamo):
        async with await dynamo_ray.connect_async(NAME, coordination=how) as client:
            yield client.get, client.put
        return
    import glide

    assert isinstance(store, WatchedRedis)
    master = glide.NodeAddress(HOST, store.port_of("master"))
    other = await glide.GlideClient.create(
        glide.GlideClientConfiguration([master], request_timeout=5000)
    )
    try:
        yield other.get, other.set
    finally:
        await other.close()


def headline_table(stores: Mapping[str, Results], seconds: float) -> list[str]:
    """Return a table with a column for each store. Speeds are the medians of the rounds."""
    speeds = [Speed(*map(median, zip(*results.speeds, strict=True))) for results in stores.values()]
    rows = {
        "median get; put": [
            f"{number(1e6 * one.get_s)} µs; {number(1e6 * one.put_s)} µs" for one in speeds
        ],
        f"gets; puts a second, {IN_FLIGHT} calls in flight": [
            f"{number(one.gets_per_s)}; {number(one.puts_per_s)}" for one in speeds
        ],
    }
    began_s, ended_s = Fault("node", HUNG).span_s(seconds)
    for results in stores.values():
        by_kind = {fault and fault.kind: runs for fault, runs in results.runs.items()}
        for kind, text in TAILS.items():
            row = text.format(hang_s=ended_s - began_s)
            rows.setdefault(row, []).append(f"{number(1000 * (tail_s(by_kind[kind]) or 0))} ms")
    heads = ["from one Python client", *(HEADS.get(name, name) for name in stores)]
    return markdown(heads, ([row, *cells] for row, cells in rows.items()))
