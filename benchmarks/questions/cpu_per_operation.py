"""Measures the CPU time per operation with and without the fast path, without Ray.

    python -m benchmarks cpu_per_operation [--encryption]

Two clusters take turns in each round, one of them with DYNAMO_RAY_NATIVE=0. With --encryption, they
run with and without TLS instead. Each cluster has three nodes in a child process and a client with
an embedded coordinator. The CPU time of an idle cluster is subtracted.

The cluster holds keys of 16 bytes, with values of 100 bytes, and anti-entropy is off. Figures are
medians of the rounds, and ratios are computed within a round.
"""

import asyncio
import gc
import os
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from statistics import median
from time import perf_counter, process_time
from typing import Any

import uvloop

from benchmarks.harness import workloads
from benchmarks.harness.arguments import parser_for
from benchmarks.harness.certificates import encryption
from benchmarks.harness.child_nodes import SERVE, Apart, load, run_members, serve
from benchmarks.harness.cpu_cases import CASES, ONCE_S, Case
from benchmarks.harness.report import markdown, number, spread, times
from benchmarks.harness.timed_cluster import cpu_time
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.native import ENVIRONMENT
from dynamo_ray.wire.tls.encryption import ENVIRONMENT as ENCRYPT

IDLE_S = 0.5
# The two clusters to compare, and the environment variables to start each with.
IMPLEMENTATIONS = {"plain Python": {ENVIRONMENT: "0"}, "C extension": {ENVIRONMENT: "1"}}
Arms = dict[str, dict[str, str]]


class Trio(Apart):
    """A three-node cluster in a child process, in which every node holds every key."""

    verbs = workloads.VERBS

    def __init__(self, name: str) -> None:
        settings = Settings(n=3, r=2, w=2, times=Times(repair_s=ONCE_S), durability="written")
        super().__init__(name, settings, 3, "benchmarks.questions.cpu_per_operation")


# For each case and cluster, the results of `measure` in each round.
Taken = dict[Case, dict[str, list[tuple[float, float]]]]


async def measure(trio: Trio, space: workloads.Keyspace, case: Case) -> tuple[float, float]:
    """Run one case. Return the CPU microseconds per key as (nodes, client and coordinator)."""
    idle, idle_s = await _taken(trio, asyncio.sleep(IDLE_S))
    call = workloads.call_of(trio, case.verb, space)
    busy, busy_s = await _taken(
        trio, workloads.closed_loop(call, case.in_flight, case.calls, 60), workloads.SETTLE_S
    )
    keys = case.calls * (workloads.KEYS_PER_CALL if case.verb.endswith("many") else 1)
    nodes, here = (
        (took - rest * busy_s / idle_s) / keys * 1e6 for took, rest in zip(busy, idle, strict=True)
    )
    return nodes, here


async def _taken(trio: Trio, work: Any, settle_s: float = 0.0) -> tuple[tuple[float, float], float]:
    began, before, here = perf_counter(), await trio.ask("time"), process_time()
    await work
    here = process_time() - here
    await asyncio.sleep(settle_s)
    return (await trio.ask("time") - before, here), perf_counter() - began


async def compare(arms: Arms, keys: int, rounds: int) -> Taken:
    """Start a cluster for each set of environment variables in `arms`, and measure all cases."""
    space = workloads.Keyspace(keys=keys)
    trios = {arm: Trio(arm) for arm in arms}
    taken: Taken = {case: {arm: [] for arm in arms} for case in CASES}
    try:
        for arm, trio in trios.items():
            os.environ |= arms[arm]
            await trio.start()
            await load(trio, space)
        gc.freeze()
        for at in range(rounds):
            for case in CASES:
                for arm in list(arms)[:: 1 if at % 2 else -1]:
                    taken[case][arm].append(await measure(trios[arm], space, case))
    finally:
        for trio in trios.values():
            await trio.close()
    return taken


def told(taken: Taken) -> list[str]:
    """Format one line per case, with each cluster's median CPU time and the ratio between them."""
    lines = []
    for case, arms in taken.items():
        sums = {arm: [sum(one) for one in rows] for arm, rows in arms.items()}
        parts = [
            f"{arm} {median(one[0] for one in rows):.1f} + {median(one[1] for one in rows):.1f}"
            f" = {median(sums[arm]):.1f}"
            for arm, rows in arms.items()
        ]
        ratios: Sequence[float] = [b / a for a, b in zip(*sums.values(), strict=True)]
        lines.append(f"{case.name:22} {'   '.join(parts)}   × {spread(ratios)}")
    return lines


def summary(taken: Taken) -> list[str]:
    """Return the table of benchmarks/README.md, with the CPU time of all processes together."""
    rows = []
    for case, arms in taken.items():
        sums = [[sum(one) for one in rounds] for rounds in arms.values()]
        ratio = median(b / a for a, b in zip(*sums, strict=True))
        cells = (f"{number(median(one))} µs" for one in sums)
        rows.append([case.name, *cells, f"{times(ratio)} ×"])
    return markdown(["operation", *taken[CASES[0]], "ratio"], rows)


def main() -> None:
    if SERVE in sys.argv:
        run_members(serve(cpu_time))
        return
    parser = parser_for(__doc__)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--encryption", action="store_true", help="measure the cost of TLS")
    options = parser.parse_args()
    with encryption() if options.encryption else nullcontext() as how:
        arms = {"in the clear": {ENCRYPT: ""}, "by TLS": {ENCRYPT: how}} if how else IMPLEMENTATIONS
        taken = uvloop.run(compare(arms, options.keys, options.rounds))
    print("CPU time in µs: nodes + client and coordinator = sum")
    print(*told(taken), "", *summary(taken), sep="\n")


if __name__ == "__main__":
    main()
