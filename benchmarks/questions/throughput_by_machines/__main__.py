"""Models throughput and tail latency against the number of machines.

    python -m benchmarks throughput_by_machines [SECTION ...] [--machines 3,6,12]

The real servers and clients run in virtual time, each on a virtual core of its own. The figures
show how a cluster scales, and are no forecast of its speed.

Each machine has a node, a coordinator and four clients with 16 callers each, and adds 1,000 keys
with values of 100 bytes. There are three zones, and a round trip takes 0.1 ms. Unless a section
says otherwise, a caller gets a key, all equally likely, and puts it with its context. Those are two
operations. Throughput grows less than the number of machines, because each socket write carries
fewer operations in a larger cluster.

Each system call, function call and byte costs a fixed virtual time, its price, which was fitted to
measurements. The committed prices make runs repeatable, and `--prices FILE` fits new ones if that
file is missing. The section `silent` and those listed after it use real CPU time instead, so
compare their figures only within a run.

The model omits Ray, TLS, garbage collection, worker threads and bandwidth. A figure at full load
covers at least `--seconds` of virtual time, `--operations` operations, and ten operations for each
caller. The default of 0.1 s includes a tick of every member and a due share of the heartbeats,
whose phases differ between machines. It includes no snapshot and no anti-entropy.

Some sections need more explanation:

- `zipf` uses the exponent 0.99.
- `hints` can be faster with full hints, because fewer copies are then written.
- `silent` covers the 1.5 s after the machine falls silent.
- `clients` runs 400 clients of 100 nodes, and extrapolates to 50,000.
- `upgrade` restarts no large cluster. It calculates the time for machines without data, from the
  product's groups and from restarts and polls of five nodes on Ray. Without zones, it takes longer,
  because only three coordinators restart together.
- `real` runs processes on loopback sockets, and measures the busiest member's CPU time per
  operation of the cluster. Its control has as many processes, in independent clusters of three.
  Real processes on two cores gain less than the model, and throughput with a core for each process
  has never been measured.
"""

import argparse
import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from benchmarks.harness.arguments import count, parser_for
from benchmarks.questions.throughput_by_machines.clients import clients
from benchmarks.questions.throughput_by_machines.fitting import fit_prices
from benchmarks.questions.throughput_by_machines.large import large
from benchmarks.questions.throughput_by_machines.light_load import join, moves, silent, zones
from benchmarks.questions.throughput_by_machines.meters import ROLES, Measured, Priced, Prices
from benchmarks.questions.throughput_by_machines.picture import LINES, svg_of
from benchmarks.questions.throughput_by_machines.real import real
from benchmarks.questions.throughput_by_machines.shape import ZONES
from benchmarks.questions.throughput_by_machines.throughput import (
    control,
    curve,
    dead,
    gains,
    grown,
    hints,
    hot,
    summary,
    two,
    unzoned,
    zipf,
)
from benchmarks.questions.throughput_by_machines.trial import Trial
from benchmarks.questions.throughput_by_machines.upgrade import upgrade
from benchmarks.questions.throughput_by_machines.upkeep import upkeep
from dynamo_ray import native
from dynamo_ray.core.settings import Times

AT_FULL_LOAD = control, two, curve, zipf, hot, unzoned, grown, dead, hints
SECTIONS = {
    one.__name__: one
    for one in (*AT_FULL_LOAD, silent, join, zones, moves, large, clients, real, upgrade, upkeep)
}
DEFAULT_SECTIONS = "control", "two", "curve"
PRICES = Path(__file__).with_name("prices.json")
METERS = {"priced": Priced, "measured": Measured}


def main(argv: Sequence[str] | None = None) -> None:
    options = _options(argv)
    print("This is a model: real servers and clients, in virtual time, each on a virtual core.")
    if native.module() is None:
        print("The fast path is not available, so all requests run in Python.")
    trial = Trial(
        _prices(options.prices),
        options.machines,
        options.clients,
        options.callers,
        options.operations,
        options.seed,
        METERS.get(options.meter),
        options.seconds,
    )
    _print_prices(trial.prices)
    results = {}
    for name in options.sections:
        print(f"\n## {name}\n\n{SECTIONS[name].__doc__}\n", flush=True)
        results[name] = SECTIONS[name](trial)
    if options.svg:
        options.svg.write_text(svg_of({name: results[name] for name in LINES if name in results}))
    if len(points := results.get("curve", {})) > 1:
        print("", *summary(points), sep="\n")
        print(
            f"\nIn the model, from {min(points)} to {max(points)} machines, the smallest gain per"
            f" doubling is {min(gains(points)):.2f}"
        )


def _options(argv: Sequence[str] | None) -> argparse.Namespace:
    listed = "\n".join(f"  {name:9}{section.__doc__}" for name, section in SECTIONS.items())
    parser = parser_for(__doc__, f"sections (by default {', '.join(DEFAULT_SECTIONS)}):\n{listed}")
    add = parser.add_argument
    add("sections", nargs="*", metavar="SECTION", default=DEFAULT_SECTIONS)
    add("--machines", type=sizes, default=(), metavar="N,N", help="instead of a section's sizes")
    add("--clients", type=count, default=Trial.clients, help="on each machine, at full load")
    add("--callers", type=count, default=Trial.callers, help="in each client, at full load")
    add("--operations", type=count, default=Trial.operations, help="the fewest to measure")
    add(
        "--seconds", type=float, default=Times().tick_s, help="the shortest virtual time to measure"
    )
    add("--seed", type=int, default=Trial.seed)
    add("--meter", choices=METERS, help="charge counted work, or the processor time that it took")
    add("--prices", type=Path, default=PRICES, metavar="FILE", help="other prices; fitted if new")
    add("--svg", type=Path, metavar="FILE", help="draw the sections curve, two and control")
    options = parser.parse_args(argv)
    if unknown := set(options.sections) - SECTIONS.keys():
        parser.error(f"there is no section {min(unknown)}; choose from {', '.join(SECTIONS)}")
    if options.svg and "curve" not in options.sections:
        parser.error("--svg draws the section curve; add that section")
    return options


def sizes(text: str) -> list[int]:
    return sorted({count(one, ZONES) for one in text.split(",")})


def _prices(file: Path) -> Prices:
    if file.exists():
        return Prices(**json.loads(file.read_text()))
    prices = fit_prices()
    file.write_text(json.dumps(asdict(prices), indent=2) + "\n")
    return prices


def _print_prices(prices: Prices) -> None:
    print(
        f"Prices in µs: send {1e6 * prices.send_s:.1f}, receive {1e6 * prices.receive_s:.1f},"
        f" poll {1e6 * prices.poll_s:.1f}; a Python call and a kB:",
        ", ".join(
            f"{role} {1e6 * prices.call_s[role]:.2f} and {1e9 * prices.byte_s[role]:.1f}"
            for role in ROLES
        ),
    )


if __name__ == "__main__":
    main()
