"""Measures how soon a client waiting on a key sees a write, and its idle cost versus polling.

    python -m benchmarks waiter_cost [--waiters 10000] [--seconds 10] [--writes 500]

Three nodes run in a child process, and the client with its coordinator in this one. The delay is
the time from the start of a put until a waiter has the new value. The CPU time is that of both
processes, while each waiter waits for a key of its own, or reads it once a second.
"""

import asyncio
import gc
import sys
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from statistics import median, quantiles
from time import perf_counter, process_time
from typing import Any

from benchmarks.harness.arguments import parser_for
from benchmarks.harness.child_nodes import SERVE, Apart, run_members, serve
from benchmarks.harness.processes import resident_bytes
from dynamo_ray.client.exact.api import AsyncExactKeys
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import DynamoError
from dynamo_ray.server.node.server import NodeServer

POLL_S = 1.0
SETTLE_S = 3.0
BETWEEN_S = 0.01  # between writes, so that the waiter is idle again

Follow = Callable[[AsyncExactKeys, bytes, float], Coroutine[Any, Any, Any]]


async def wait(exact: AsyncExactKeys, key: bytes, phase: float) -> None:
    await exact.wait(key, after=0)


async def poll(exact: AsyncExactKeys, key: bytes, phase: float) -> None:
    await asyncio.sleep(phase * POLL_S)
    while True:
        with suppress(DynamoError):  # enough pollers overload the cluster
            await exact.get(key)
        await asyncio.sleep(POLL_S)


async def delays(exact: AsyncExactKeys, writes: int) -> tuple[list[float], list[float]]:
    """Return the seconds from each put's start until (it returned, a waiting client saw it)."""
    puts, wakes, version = list[float](), list[float](), 0

    async def woken_at(after: int) -> tuple[int, float]:
        return (await exact.wait("signal", after=after, timeout_s=60)).version, perf_counter()

    for _ in range(writes):
        waiter = asyncio.create_task(woken_at(version))
        await asyncio.sleep(BETWEEN_S)
        began = perf_counter()
        version = (await exact.put("signal", b"value")).version
        puts.append(perf_counter() - began)
        seen, at = await waiter
        assert seen == version
        wakes.append(at - began)
    return puts, wakes


async def idle_cost(
    cluster: Apart, follow: Follow, count: int, seconds: float
) -> tuple[float, float]:
    """Return (CPU cores, resident bytes) used by client and cluster with `count` idle waiters."""
    exact = cluster.client.exact
    tasks = [asyncio.create_task(follow(exact, b"key-%d" % i, i / count)) for i in range(count)]
    await asyncio.sleep(SETTLE_S * max(1, count / 30_000))
    gc.collect()
    began, before_s = perf_counter(), (await cluster.ask("sample"))[0] + process_time()
    await asyncio.sleep(seconds)
    cpu_s, resident = await cluster.ask("sample")
    share = (cpu_s + process_time() - before_s) / (perf_counter() - began)
    assert not any(task.done() for task in tasks), "a waiter has failed"
    resident += resident_bytes()
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    return share, resident


async def run(waiters: int, seconds: float, writes: int) -> None:
    cluster = Apart(
        "waiting", Settings(durability="written"), 3, "benchmarks.questions.waiter_cost"
    )
    await cluster.start()
    try:
        puts, wakes = await delays(cluster.client.exact, writes)
        for name, times in (("put returns", puts), ("waiter has the value", wakes)):
            p99 = quantiles(times, n=100)[-1]
            print(f"{name}: median {1000 * median(times):.2f} ms, p99 {1000 * p99:.2f} ms")
        print(f"waking takes {median(wakes) / median(puts):.2f} times as long as the put")
        base, base_bytes = await idle_cost(cluster, wait, 0, seconds)
        print(f"no waiters: {base:.1%} of a core", flush=True)
        share, resident = await idle_cost(cluster, wait, waiters, seconds)
        print(
            f"{waiters:,} waiters: {share:.1%} of a core, {share / base:.2f} times as much;"
            f" {(resident - base_bytes) / waiters:,.0f} bytes each in all processes",
            flush=True,
        )
        share, _ = await idle_cost(cluster, poll, waiters, seconds)
        print(f"{waiters:,} pollers: {share:.1%} of a core, {share / base:.2f} times as much")
    finally:
        await cluster.close()


async def _answer(nodes: list[NodeServer], line: str) -> Any:
    return process_time(), resident_bytes()


def main(argv: Sequence[str]) -> None:
    if SERVE in argv:
        run_members(serve(_answer))
        return
    parser = parser_for(__doc__)
    parser.add_argument("--waiters", type=int, default=10_000, help="the number of idle waiters")
    parser.add_argument("--seconds", type=float, default=10, help="the length of each idle period")
    parser.add_argument("--writes", type=int, default=500, help="the number of wake-ups to time")
    options = parser.parse_args(argv)
    run_members(run(options.waiters, options.seconds, options.writes))


if __name__ == "__main__":
    main(sys.argv[1:])
