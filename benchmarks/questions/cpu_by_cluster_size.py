"""Measures the CPU time per operation in clusters of 1 to 16 nodes, without Ray.

    python -m benchmarks cpu_by_cluster_size

If the CPU time per operation stays constant as the cluster grows, throughput scales with cores and
machines. This can be checked on two cores. The clusters take turns in each round, and ratios are
relative to the first one. A cluster of fewer than three nodes keeps fewer copies.

Each cluster has as many coordinators and clients as nodes. The clients share one process, the
coordinators a second, and the nodes a third. The members therefore run their background work ten
times less often than usual, and its CPU time is subtracted. The CPU usage of an idle node is
measured separately, with the default intervals.

A single put can seem to cost more in a large cluster. The coordinators share a process here and
read the nodes' clocks late, so the nodes drop some mints.
"""

import asyncio
import gc
import sys
from collections.abc import Mapping, Sequence
from statistics import median

import uvloop

from benchmarks.harness import workloads
from benchmarks.harness.arguments import parser_for
from benchmarks.harness.child_nodes import (
    SERVE,
    load,
)
from benchmarks.harness.cpu_cases import CASES, ONCE_S, POOLED, Case
from benchmarks.harness.report import spread
from benchmarks.harness.timed_cluster import (
    CALM,
    COORDINATE,
    IDLE_S,
    Cluster,
    Taken,
    during,
    measure,
    run_child,
)
from dynamo_ray.core.settings import Times

SIZES = (3, 1, 8, 16)
QUIET_S = 5.0  # the wait after loading, so that Merkle hashing can finish
USUAL = Times(repair_s=ONCE_S)
ALL_CASES = (*CASES, *POOLED)


async def idle_node(nodes: int, space: workloads.Keyspace, rounds: int) -> list[float]:
    """Return the fraction of a core that one idle node uses, with one sample per round."""
    cluster = Cluster(nodes, USUAL)
    try:
        await cluster.start()
        await load(cluster, space)
        await asyncio.sleep(QUIET_S)
        samples = [await during(cluster, asyncio.sleep(IDLE_S)) for _ in range(rounds)]
        return [cpu.nodes / nodes / elapsed_s for cpu, elapsed_s in samples]
    finally:
        await cluster.close()


async def compare(
    sizes: Sequence[int], space: workloads.Keyspace, rounds: int
) -> dict[Case, dict[int, list[Taken]]]:
    """Measure every case on each cluster size, and return {case: {size: CPU time per round}}."""
    clusters = {size: Cluster(size, CALM) for size in sizes}
    taken: dict[Case, dict[int, list[Taken]]] = {case: {n: [] for n in sizes} for case in ALL_CASES}
    try:
        for cluster in clusters.values():
            await cluster.start()
            await load(cluster, space)
        gc.freeze()
        for at in range(rounds):
            order = [*sizes[at % len(sizes) :], *sizes[: at % len(sizes)]]
            idle = {n: await during(clusters[n], asyncio.sleep(IDLE_S)) for n in order}
            for case in ALL_CASES:
                for n in order:
                    taken[case][n].append(await measure(clusters[n], space, case, idle[n]))
    finally:
        for cluster in clusters.values():
            await cluster.close()
    return taken


async def run(
    sizes: Sequence[int], keys: int, rounds: int
) -> tuple[dict[Case, dict[int, list[Taken]]], dict[int, list[float]]]:
    """Run the benchmark. Return (CPU times by case and size, idle CPU usage per node by size)."""
    space = workloads.Keyspace(keys=keys)
    idles = {size: await idle_node(size, space, rounds) for size in sizes}
    return await compare(sizes, space, rounds), idles


def told(
    taken: Mapping[Case, Mapping[int, Sequence[Taken]]], idles: Mapping[int, Sequence[float]]
) -> list[str]:
    """Format a Markdown table of median CPU times and their ratios to the first cluster."""
    first, *others = idles
    lines = [
        "| | " + " | ".join(f"{n} nodes" for n in idles) + " |",
        "|---" * (len(idles) + 1) + "|",
    ]
    for case, by_size in taken.items():
        cells = [_cell(by_size[first])]
        for n in others:
            pairs = zip(by_size[n], by_size[first], strict=True)
            cells.append(f"{_cell(by_size[n])} × {spread([a.sum / b.sum for a, b in pairs])}")
        lines.append(f"| {case.name} | {' | '.join(cells)} |")
    rest = " | ".join(f"{median(one):.1%}" for one in idles.values())
    return [*lines, f"| an idle node, of a core | {rest} |"]


def _cell(rounds: Sequence[Taken]) -> str:
    parts = [[one.nodes, one.coordinator, one.client] for one in rounds]
    split = " + ".join(f"{median(part):.1f}" for part in zip(*parts, strict=True))
    return f"{median(one.sum for one in rounds):.1f} ({split})"


def main() -> None:
    if SERVE in sys.argv or COORDINATE in sys.argv:  # cpu_beside_checkout starts members this way
        return run_child()
    parser = parser_for(__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=SIZES)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args()
    found = uvloop.run(run(options.nodes, options.keys, options.rounds))
    print("CPU time in µs: sum (nodes + coordinators + clients)")
    print("\n".join(told(*found)))


if __name__ == "__main__":
    main()
