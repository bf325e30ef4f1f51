"""Compares Dynamo's calls with blind puts and gets, on real Ray actors with N=3 R=2 W=2.

    python -m benchmarks call_cost [SECTION ...] [--against ../other/.venv/bin/python]

In each round, all cases of a section take turns. A cluster with nodes down takes turns with a
healthy one. With `--against`, the clusters of both checkouts run at once, and take turns too.

The time of a call alone is the median of a turn, but in the section `shared` it is the mean, which
includes the folds. Figures are medians of all rounds, with the range in brackets. CPU time is that
of the client and the servers together. The fast path's shares are those of the keys at the
coordinators and of the requests at the nodes, in an extra turn after the rounds. The nodes' share
covers only ordinary keys.

The baseline is a blind put, which has no context, or a healthy cluster. A cluster has five nodes,
but three in the sections `exact`, `large` and `options`, and seven in the section `seven`. Single
rounds can differ widely from the medians.

In the sections `hung`, `dead` and `seven`, measurements start 2 s after the fault begins. In
`seven`, two nodes are down. The gets of a key with two owners down are served in Python instead of
C. The section `hot` compares keys that follow Zipf's law, with the exponent 0.99, with uniform
keys. Half of its calls are reads.

The section `large` gives its times as multiples of those of Redis with a blocking client. It also
counts how often all processes together send the value. Unlike Redis, dynamo_ray checksums each
message and log record, and hashes a put's value.

The section `options` tries every option of the calls, of `with_options` and of `connect`, on three
nodes, in turns of a fixed number of calls. Each cell has the time and the CPU time, as ratios to
the same call without the option. These options have a cost of their own:

- `r=3` and `w=3` wait for the slowest owner.
- With `context` and `contexts`, the coordinator verifies each signature.
- With `ttl_s` on a shared value, each change reads and rewrites the value.
- A `codec` converts and checks each value.
- OpenTelemetry's SDK records a span for each operation.
- With `trace`, each call is a request of its own, is served in Python, and waits for all nodes.
- With `transport="ray"`, each request is a call of a Ray actor.
"""

import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack

from benchmarks.harness.arguments import parser_for
from benchmarks.harness.checkout import Ask, worker_of
from benchmarks.harness.workloads import Missing
from benchmarks.questions.call_cost.loads import Turn
from benchmarks.questions.call_cost.options import variants
from benchmarks.questions.call_cost.sections import ASYNCIO, SECTIONS, Case, Row, Setup, cases_of
from benchmarks.questions.call_cost.table import copies_line, table
from benchmarks.questions.call_cost.walk import LOADS, calls_per_turn

NAMES = (*SECTIONS, "options")


def measure(
    workers: Sequence[Ask], rows: list[Row], rounds: int, seconds: float
) -> list[dict[Case, list[Turn]]]:
    """Return each worker's timed runs of the cases in `rows`, after a round that warms up."""
    cases = cases_of(rows)
    for ask in workers:
        ask("prepare", cases)
    turns: list[dict[Case, list[Turn]]] = [{case: [] for case in cases} for _ in workers]
    order = [(case, *side) for case in cases for side in zip(workers, turns, strict=True)]
    for case, ask, _ in order:
        ask("measure", case, 0)
    for _ in range(rounds):
        order.reverse()  # so that no case always follows the same one
        for case, ask, taken in order:
            taken[case].append(ask("measure", case, seconds))
    for ask in workers:
        ask("check")
    return turns


def walk_options(workers: Sequence[Ask], only: str, rounds: int) -> Iterator[str]:
    """Yield the lines of the section `options`, each as soon as it is measured."""
    chosen = [one for one in variants() if only in f"{one.method}, {one.label}"]
    if not chosen:
        return
    setup = Setup(nodes=3)
    for ask in workers:
        ask("prepare", [Case("get", ASYNCIO, setup)])
    heads = [load + side for side in ("", ", other checkout")[: len(workers)] for load in LOADS]
    yield f"\n## options\n\n| call | option | {' | '.join(heads)} |"
    yield "|---" * (2 + len(heads)) + "|"
    for one in chosen:
        cells = [
            str(ask("compare", setup, one, load, rounds)) if calls_per_turn(one, load) else ""
            for ask in workers
            for load in LOADS
        ]
        yield f"| {one.method} | {one.label} | {' | '.join(cells)} |"


def main(argv: Sequence[str] | None = None) -> None:
    parser = parser_for(__doc__)
    parser.add_argument("sections", nargs="*", metavar="SECTION", help=", ".join(NAMES))
    parser.add_argument("--against", metavar="PYTHON", help="another checkout's interpreter")
    parser.add_argument("--only", default="", metavar="TEXT", help="rows that contain it")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=0.15, help="minimum length of a turn")
    options = parser.parse_args(argv)
    if unknown := set(options.sections) - set(NAMES):
        parser.error(f"there is no section {min(unknown)}; choose from {', '.join(NAMES)}")
    with ExitStack() as stack:
        pythons = filter(None, (sys.executable, options.against))
        workers = [
            stack.enter_context(worker_of(python, f"{__package__}.worker")) for python in pythons
        ]
        for name, ask in zip(("this", "the other"), workers, strict=False):
            print(f"{name} checkout: {ask('location')}")
        for name in options.sections or NAMES:
            if name == "options":
                for line in walk_options(workers, options.only, options.rounds):
                    print(line, flush=True)
                continue
            rows = [r for r in SECTIONS[name] if options.only in f"{r.case.call}, {r.case.load}"]
            if not rows:
                continue
            lines = []
            try:
                turns = measure(workers, rows, options.rounds, options.seconds)
                shares = {row.case: workers[0]("fast_shares", row.case) for row in rows}
                lines = table(rows, shares, *turns)
                for case, _ in rows if name == "large" else ():
                    lines.append(copies_line(case, [ask("copies_sent", case) for ask in workers]))
            except Missing as missing:
                lines.append(f"skipped: {missing}")
            print(f"\n## {name}\n", *lines, sep="\n", flush=True)


if __name__ == "__main__":
    main()
