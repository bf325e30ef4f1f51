"""Runs an earlier release and this checkout in turns, and marks each row that has got worse.

    python -m benchmarks beside_release OLD [NEW] [--minutes 15]

OLD and NEW are commits or tags from 0.11.0 on. Both are installed as wheels with the same
dependencies. They take turns for as many rounds as fit into `--minutes`, from four to twelve, and
only one runs at a time.

Each turn starts a new Ray and a new cluster, as the README does, and stores 100,000 keys. It times
single calls, batches and a node's restart. It also measures the tail latency of gets and puts on
the schedule of `latency_across_failure`: on a healthy cluster, while another process repeats
snapshots or backups, while a node hangs, and after a kill. The rows for `start`, idle CPU time and
memory without keys cover all processes, including Ray's.

A row's ratio is the geometric mean of the rounds' ratios. Its noise is the ratio that chance
exceeds once in a thousand runs, by Student's t on the spread of those rounds. A row whose ratio
exceeds its noise is marked, and the exit code is then 1. Tails are noisy, so an unmarked tail can
still have grown by as much as its noise.
"""

import sys
from collections.abc import Callable, Sequence
from time import perf_counter

from benchmarks.harness.arguments import parser_for
from benchmarks.harness.checkout import worker_of
from benchmarks.harness.comparison import say
from benchmarks.questions.beside_release.installing import full_name, installed
from benchmarks.questions.beside_release.rows import Row
from benchmarks.questions.beside_release.table import T_BY_ROUNDS, Turns, compare, table


def take_turn(python: str) -> dict[Row, float]:
    """Return the figures of a new cluster, which the interpreter `python` runs."""
    began = perf_counter()
    with worker_of(python, f"{__package__}.worker") as ask:
        ask("start")
        return {Row.START: perf_counter() - began, **ask("measure")}


def take_turns(
    old: str, new: str, deadline: float, turn: Callable[[str], dict[Row, float]] = take_turn
) -> tuple[Turns, Turns]:
    """Return the figures of both interpreters, in the rounds that end before `deadline`.

    Rounds come in pairs, so that each release goes first equally often. There are at least four.
    """
    olds, news, longest_s = [], [], 0.0
    while len(olds) < min(T_BY_ROUNDS) or (
        len(olds) < max(T_BY_ROUNDS) and perf_counter() + longest_s < deadline
    ):
        say(f"rounds {len(olds) + 1} and {len(olds) + 2}")
        began = perf_counter()
        olds.append(turn(old))
        news += turn(new), turn(new)
        olds.append(turn(old))
        longest_s = max(longest_s, perf_counter() - began)
    return olds, news


def main(argv: Sequence[str] | None = None) -> None:
    parser = parser_for(__doc__)
    parser.add_argument("old", metavar="OLD", help="the earlier release")
    parser.add_argument("new", metavar="NEW", nargs="?", help="by default, this checkout's files")
    parser.add_argument("--minutes", type=float, default=15, help="the time for everything")
    parser.add_argument(
        "--accept",
        action="append",
        default=[],
        choices=[row.name.lower() for row in Row],
        help="a row that may be worse, because the changelog names that price; repeatable",
    )
    options = parser.parse_args(argv)
    deadline = perf_counter() + 60 * options.minutes
    commits = [name and full_name(name) for name in (options.old, options.new)]
    for name, commit in zip((options.old, options.new), commits, strict=True):
        if name is not None and not commit:
            parser.error(f"this clone has no commit {name}; check the name, or fetch all history")
    say("installing both")
    old, new = take_turns(*map(installed, commits), deadline)
    rows = [compare(row, old, new) for row in Row]
    print(*table(rows, options.old, options.new or "this checkout"), sep="\n")
    worse = [one.row for one in rows if one.is_worse]
    names = "; ".join(f"{row.subject} ({row.name.lower()})" for row in worse)
    print(f"\nWorse than {options.old} in {len(old)} rounds: {names or 'nothing'}.")
    sys.exit(any(row.name.lower() not in options.accept for row in worse))


if __name__ == "__main__":
    main()
