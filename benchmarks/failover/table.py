"""Formats the results as a Markdown table, with one column for each store and fault."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from statistics import median

from benchmarks.failover.schedule import Run
from benchmarks.report import number, percentile
from benchmarks.workloads import KEYS_PER_CALL


@dataclass
class Column:
    """All rounds of one store with one fault, or without any."""

    runs: list[Run] = field(default_factory=list)
    batches_s: list[float] = field(default_factory=list)

    def cells(self) -> dict[str, str]:
        """Return the text for each row. Percentiles are those of all rounds together."""
        gets = [one for run in self.runs for one in run.gets_s]
        puts = [one for run in self.runs for one in run.puts_s]
        return {
            "get, median": _time(percentile(gets, 500)),
            "get, 99.9th percentile": _time(percentile(gets, 999)),
            "put, median": _time(percentile(puts, 500)),
            "put, 99.9th percentile": _time(percentile(puts, 999)),
            "longest pause": _time(max(run.longest_pause_s for run in self.runs)),
            "failed operations": f"{sum(run.failed for run in self.runs):,}",
            "acknowledged puts lost": f"{sum(run.lost for run in self.runs):,}",
            f"get of {KEYS_PER_CALL:,} keys, median": (
                _time(median(self.batches_s)) if self.batches_s else ""
            ),
        }


def table(columns: dict[str, Column]) -> list[str]:
    """Return the table's lines, and then a line for each column with the pause in each round."""
    cells = [column.cells() for column in columns.values()]
    lines = [_line(["", *columns]), "|---" * (len(columns) + 1) + "|"]
    lines += [_line([row, *(one[row] for one in cells)]) for row in cells[0] if cells[0][row]]
    lines += ["", "Longest pause in each round:"]
    for name, column in columns.items():
        lines.append(f"- {name}: {', '.join(_time(run.longest_pause_s) for run in column.runs)}")
    return lines


def _line(cells: Iterable[str]) -> str:
    return "|" + "".join(f" {cell} |" if cell else " |" for cell in cells)


def _time(seconds: float | None) -> str:
    return "–" if seconds is None else f"{number(seconds * 1000)} ms"
