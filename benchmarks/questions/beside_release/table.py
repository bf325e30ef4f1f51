"""Decides which rows are worse by more than their noise, and formats the table."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import exp, log, sqrt
from statistics import fmean, median, stdev

from benchmarks.harness.report import number, times
from benchmarks.questions.beside_release.rows import Row

# The 99.9th percentile of Student's t, by the number of rounds. Chance then marks one of eighteen
# rows in under 2 % of the runs.
T_BY_ROUNDS = {4: 10.215, 6: 5.893, 8: 4.785, 10: 4.297, 12: 4.025}

Turns = Sequence[Mapping[Row, float]]
"""The figures of one release, round by round."""


@dataclass(frozen=True)
class Comparison:
    """One row: both medians, the mean ratio of new to old, and the ratio that chance explains."""

    row: Row
    old: float
    new: float
    ratio: float
    noise: float

    @property
    def is_worse(self) -> bool:
        return self.ratio > self.noise

    @property
    def is_better(self) -> bool:
        return self.ratio < 1 / self.noise


def compare(row: Row, old: Turns, new: Turns) -> Comparison:
    """Compare the releases within each round, so that the machine's changing speed cancels out."""
    olds, news = [turn[row] for turn in old], [turn[row] for turn in new]
    logs = [log(after / before) for before, after in zip(olds, news, strict=True)]
    noise = T_BY_ROUNDS[len(logs)] * stdev(logs) / sqrt(len(logs))
    return Comparison(row, median(olds), median(news), exp(fmean(logs)), exp(noise))


def table(rows: Sequence[Comparison], old: str, new: str) -> Iterator[str]:
    """Yield the lines of a Markdown table."""
    yield f"| | {old} | {new} | ratio | noise | |"
    yield "|---" * 6 + "|"
    for one in rows:
        mark = "**worse**" if one.is_worse else "better" if one.is_better else ""
        figures = number(one.old), number(one.new), f"{times(one.ratio)} ×", f"{times(one.noise)} ×"
        yield f"| {' | '.join((one.row, *figures, mark))} |"
