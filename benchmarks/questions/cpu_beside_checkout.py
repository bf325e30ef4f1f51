"""Compares the CPU time per request of this checkout with that of another, without Ray.

    python -m benchmarks cpu_beside_checkout --than ../before    # run `make setup` there first

Use it to measure the overhead of metrics, or of any other change to nodes and coordinators. Three
clusters take turns in each round: one runs this checkout, and two run the other checkout. The
difference between those two (the column "again") shows the noise.
"""

import asyncio
import gc
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from time import perf_counter

import uvloop

from benchmarks.harness import child_nodes, workloads
from benchmarks.harness.arguments import parser_for
from benchmarks.harness.child_nodes import ROOT, load
from benchmarks.harness.cpu_cases import CASES, Case
from benchmarks.harness.report import spread
from benchmarks.harness.timed_cluster import CALM, IDLE_S, Cluster, Taken, during, measure

ALONE_OR_MANY = CASES[:4]
HERE, OTHER, AGAIN = "this checkout", "the other", "again"
Rounds = Mapping[Case, Mapping[str, Sequence[Taken]]]


class Checkout(Cluster):
    """A three-node cluster whose nodes and coordinator run the code of the given checkout."""

    def __init__(self, folder: Path) -> None:
        super().__init__(3, CALM, "benchmarks.scaling")  # a name that every checkout has
        self._runs = folder

    async def start(self) -> None:
        """Start the members, with the checkout as their working directory."""
        child_nodes.ROOT = self._runs
        try:
            await super().start()
        finally:
            child_nodes.ROOT = ROOT


async def compare(than: Path, keys: int, rounds: int, most_s: float) -> Rounds:
    """Compare this checkout with the checkout `than`, for `rounds` rounds or `most_s` seconds."""
    space = workloads.Keyspace(keys=keys)
    clusters = {HERE: Checkout(ROOT), OTHER: Checkout(than), AGAIN: Checkout(than)}
    taken: dict[Case, dict[str, list[Taken]]] = {
        case: {n: [] for n in clusters} for case in ALONE_OR_MANY
    }
    try:
        for cluster in clusters.values():
            await cluster.start()
            await load(cluster, space)
        gc.freeze()
        began = perf_counter()
        for at in range(rounds):
            if perf_counter() - began > most_s:
                break
            order = [*clusters][at % 3 :] + [*clusters][: at % 3]
            idle = {one: await during(clusters[one], asyncio.sleep(IDLE_S)) for one in order}
            for case in ALONE_OR_MANY:
                for one in order:
                    taken[case][one].append(await measure(clusters[one], space, case, idle[one]))
    finally:
        for cluster in clusters.values():
            await cluster.close()
    return taken


def told(taken: Rounds) -> list[str]:
    """Format a Markdown table of the other checkout's median CPU times and the ratios to them."""
    lines = ["| | coordinator | this checkout | again | nodes | this checkout | again |"]
    lines.append("|---" * 7 + "|")
    for case, arms in taken.items():
        cells = [case.name]
        for part in ("coordinator", "nodes"):
            here, other, again = ([getattr(one, part) for one in arms[arm]] for arm in arms)
            cells.append(f"{median(other):.1f} µs")
            for mine in (here, again):
                ratios = [one / base for one, base in zip(mine, other, strict=True)]
                cells.append(f"× {spread(ratios, 3)}")
        lines.append(f"| {' | '.join(cells)} |")
    return lines


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--than", type=Path, required=True, help="the checkout to compare with")
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seconds", type=float, default=300, help="time limit for all rounds")
    options = parser.parse_args()
    print(
        "\n".join(
            told(
                uvloop.run(
                    compare(options.than.resolve(), options.keys, options.rounds, options.seconds)
                )
            )
        )
    )


if __name__ == "__main__":
    main()
