"""Measures whether the removal of expired exact keys keeps up with writes, and its cost.

    python -m benchmarks expiry_pace [--seconds 240] [--ttl 1 --ttl 30]

A client writes new keys at full pace to three nodes in a child process: first without a lifetime,
then with each lifetime, on a new cluster each time. The rates are those of the last half of each
run. A key is removed a minute after its write, so fast and slow minutes alternate, and a fair
sample lasts a multiple of two minutes: it then has about one removal per write. The run without a
lifetime lasts at most 60 s, to fit in memory. A failed write ends the benchmark.
"""

import asyncio
import itertools
import sys
from collections.abc import Sequence
from time import perf_counter, process_time
from typing import Any, NamedTuple

import uvloop

from benchmarks.harness.arguments import parser_for
from benchmarks.harness.child_nodes import SERVE, Apart, run_members, serve
from benchmarks.harness.processes import resident_bytes
from dynamo_ray.core.settings import Settings
from dynamo_ray.server.node.server import NodeServer

IN_FLIGHT, BATCH_KEYS, SAMPLES = 4, 64, 12
BASELINE_S = 60  # keys without a lifetime would fill the memory in a longer run
VALUE = bytes(100)


class Sample(NamedTuple):
    at_s: float
    written: int
    registers: int  # of the node that has most
    resident: int  # of the process of all three nodes
    cpu_s: float
    stall_s: float  # the longest delay of the event loop since the sample before


async def write(ttl_s: float | None, seconds: float) -> list[Sample]:
    """Write new keys with this lifetime to a new cluster, and return samples at even intervals."""
    cluster = Apart("expiry", Settings(durability="written"), 3, "benchmarks.questions.expiry_pace")
    numbers, samples, written = itertools.count(), list[Sample](), 0

    async def writer() -> None:
        nonlocal written
        while len(samples) <= SAMPLES:
            keys = [b"new-%012d" % next(numbers) for _ in range(BATCH_KEYS)]
            await cluster.client.exact.put_many(dict.fromkeys(keys, VALUE), ttl_s=ttl_s)
            written += BATCH_KEYS

    async def sampler() -> None:
        began = perf_counter()
        for number in range(SAMPLES + 1):
            await asyncio.sleep(began + number * seconds / SAMPLES - perf_counter())
            of_nodes = await cluster.ask("sample")
            samples.append(one := Sample(perf_counter() - began, written, *of_nodes))
            print(
                f"  {one.at_s:4.0f} s {one.written:10,} written {one.registers:10,} registers"
                f" {one.resident / 1e6:6,.0f} MB, longest stall {1000 * one.stall_s:4.0f} ms",
                flush=True,
            )

    await cluster.start()
    try:
        await asyncio.gather(sampler(), *(writer() for _ in range(IN_FLIGHT)))
    finally:
        await cluster.close()
    return samples


def rates(samples: Sequence[Sample]) -> tuple[float, float, float]:
    """Return (writes/s, node CPU µs per write, removals per write) for a run's second half."""
    first, last = samples[len(samples) // 2], samples[-1]
    count = last.written - first.written
    removed = max(0, count - (last.registers - first.registers))
    cpu_us = 1e6 * (last.cpu_s - first.cpu_s)
    return count / (last.at_s - first.at_s), cpu_us / count, removed / count


async def run(ttls_s: Sequence[float], seconds: float) -> None:
    results = {}
    for ttl_s in (None, *ttls_s):
        name = f"lifetime of {ttl_s:g} s" if ttl_s else "no lifetime"
        print(name, flush=True)
        results[name] = rates(await write(ttl_s, seconds if ttl_s else min(seconds, BASELINE_S)))
    base_per_s, base_us, _ = results["no lifetime"]
    for name, (per_s, cpu_us, removals) in results.items():
        print(
            f"{name}: {per_s:,.0f} writes/s ({per_s / base_per_s:.2f} of the first),"
            f" {cpu_us:.0f} µs of CPU time each, of which {1 - base_us / cpu_us:.0%} are for expiry"
            f" ({removals:.2f} removals per write)"
        )


async def _answer(nodes: list[NodeServer], line: str) -> Any:
    registers = max(node.status()["exact"]["keys"] for node in nodes)
    stall_s, nodes[0].longest_stall_s = nodes[0].longest_stall_s, 0.0
    return registers, resident_bytes(), process_time(), stall_s


def main(argv: Sequence[str]) -> None:
    if SERVE in argv:
        run_members(serve(_answer))
        return
    parser = parser_for(__doc__)
    parser.add_argument("--seconds", type=float, default=240, help="run time for each lifetime")
    parser.add_argument("--ttl", type=float, action="append", help="a lifetime in seconds")
    options = parser.parse_args(argv)
    uvloop.run(run(options.ttl or [1.0, 30.0], options.seconds))


if __name__ == "__main__":
    main(sys.argv[1:])
