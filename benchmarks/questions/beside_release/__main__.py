"""Runs an earlier release and this checkout in turns, and marks each row that has got worse.

    python -m benchmarks beside_release OLD [NEW] [--minutes 15]

OLD and NEW are commits or tags from 0.8.0 on. Each turn starts a new Ray and a new cluster, so only
one release runs at a time. A row is marked if it is worse by more than its noise, which comes from
the spread of the rounds. The exit code is then 1.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from time import perf_counter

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
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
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
