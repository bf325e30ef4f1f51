"""Measures what hedging costs on an overloaded machine, where every member looks slow.

    python -m benchmarks hedging_under_overload [--against ../other/.venv/bin/python]
        [--nodes 5] [--rounds 5] [--seconds 20]

Two client processes for each core keep 16 calls in flight each. A call is a get and a put with its
context, or an exact put. A second load adds two CPU hogs for each core. A third keeps 64 calls in
flight in each process for 0.5 s in every 2.5 s, so that the estimate of lateness is always behind.

Each key has one writer, so a get that sees siblings shows a needless hedge or a retry. Hedged puts
are those of the metric `dynamo_speculative_mints_total`. The latency afterwards is that of the
schedule of `latency_across_failure`, in the first second after a turn. Compare it with the row "no
load".

With `--against`, the clusters of both checkouts get their load at once, because the machine's speed
varies by more than hedging costs.

In the loads "full key", 60 tasks of one client put values of 1 KB into a new key without a pause,
and go on when it has reached `limits.siblings`. Their context is `CONCURRENT` or an old one.
Another client gets and puts other keys 50 times a second, timed from the scheduled start. A hedge
while the key fills can delay those other keys. These loads run on one checkout at a time.
"""

import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack

from benchmarks.harness.arguments import parser_for
from benchmarks.harness.checkout import Ask, worker_of
from benchmarks.questions.hedging_under_overload.loads import LOADS, Load, Turn
from benchmarks.questions.hedging_under_overload.table import table

WARM_UP_S = 0.5


def measure(
    workers: Sequence[Ask], loads: Sequence[Load], rounds: int, seconds: float
) -> list[dict[Load, list[Turn]]]:
    """Return each worker's turns under each load, after a turn that warms up."""
    turns: list[dict[Load, list[Turn]]] = [{load: [] for load in loads} for _ in workers]
    for is_exact in {load.is_exact for load in loads}:
        for ask in workers:
            ask(Load(is_exact), WARM_UP_S)
    # At the same time, because a shared machine's speed changes by more than hedging costs.
    with ThreadPoolExecutor(len(workers)) as threads:
        for load in [*loads] * rounds:
            running = []
            for ask in workers:
                running.append(threads.submit(ask, load, seconds))
                if load.full_key:  # one checkout's load would add to the other's latency
                    wait(running)
            for taken, one in zip(turns, running, strict=True):
                taken[load].append(one.result())
    return turns


def main(argv: Sequence[str] | None = None) -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--against", metavar="PYTHON", help="another checkout's interpreter")
    parser.add_argument("--only", default="", metavar="TEXT", help="the loads that contain it")
    parser.add_argument("--nodes", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=20, help="length of a turn")
    options = parser.parse_args(argv)
    if options.rounds < 1 or options.seconds < 0.1:
        parser.error("a measurement needs at least one round of 0.1 seconds")
    if not (loads := [load for load in LOADS if options.only in str(load)]):
        parser.error(f"--only matches none of these loads: {'; '.join(map(str, LOADS))}")
    with ExitStack() as stack:
        pythons = filter(None, (sys.executable, options.against))
        command = f"{__package__}.worker", str(options.nodes)
        workers = [stack.enter_context(worker_of(one, *command)) for one in pythons]
        for name, ask in zip(("this", "the other"), workers, strict=False):
            print(f"{name} checkout: {ask()}")
        print("", *table(*measure(workers, loads, options.rounds, options.seconds)), sep="\n")


if __name__ == "__main__":
    main()
