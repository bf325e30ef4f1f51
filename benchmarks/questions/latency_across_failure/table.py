"""Formats the results as a Markdown table, with one row for each store and fault."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import NamedTuple

from benchmarks.harness.faults import HUNG, KILLED, Fault
from benchmarks.harness.report import markdown, number, percentile, times
from benchmarks.harness.schedule import Run
from benchmarks.harness.workloads import KEYS_PER_CALL

HEADS = (
    "",
    "get p50 / p99.9, ms",
    "put p50 / p99.9, ms",
    "p99.9 ÷ healthy",
    "failed",
    "puts lost",
    "keys with siblings",
)
IN_HEADLINE = {Fault(role, kind) for role in ("node", "master") for kind in (KILLED, HUNG)}


class Speed(NamedTuple):
    """The median times of single calls, and the rates of concurrent ones."""

    get_s: float
    put_s: float
    gets_per_s: float
    puts_per_s: float


@dataclass
class Results:
    """All rounds of one store: its runs by fault, where None is healthy, and its batched gets."""

    runs: dict[Fault | None, list[Run]] = field(default_factory=dict)
    batches_s: list[float] = field(default_factory=list)
    speeds: list[Speed] = field(default_factory=list)


def table(stores: Mapping[str, Results]) -> list[str]:
    """Return the table's lines, then each row's pause in each round, and the batched gets."""
    rows = []
    pauses, batches = ["", "Longest pause in each round, ms:"], []
    for name, results in stores.items():
        for fault, runs in results.runs.items():
            row = f"{name}, {fault or 'healthy'}"
            rows.append([row, *_cells(runs, results.runs[None])])
            pauses.append(f"- {row}: {'; '.join(_ms(run.longest_pause_s) for run in runs)}")
        if results.batches_s:
            batches.append(f"- {name}: {_ms(median(results.batches_s))}")
    if batches:
        batches[:0] = "", f"Median get of {KEYS_PER_CALL:,} keys, ms:"
    return markdown(HEADS, rows) + pauses + batches


def summary(stores: Mapping[str, Results]) -> list[str]:
    """Return the table of benchmarks/README.md, with the faults that the headline lacks."""
    rows = [
        [f"{name}, {fault or 'healthy'}", _ms(tail_s(runs)), *_cells(runs, results.runs[None])[3:5]]
        for name, results in stores.items()
        for fault, runs in results.runs.items()
        if fault not in IN_HEADLINE
    ]
    return markdown(["fault", "p99.9, ms", *HEADS[4:6]], rows) if rows else []


def _cells(runs: Sequence[Run], healthy: Sequence[Run]) -> list[str]:
    its_s, usual_s = tail_s(runs), tail_s(healthy)
    siblings = [run.siblings for run in runs if run.siblings is not None]
    return [
        *(f"{_ms(percentile(its, 500))} / {_ms(percentile(its, 999))}" for its in _pooled(runs)),
        f"{times(its_s / usual_s)} ×" if its_s and usual_s else "–",
        f"{sum(run.failed for run in runs):,}",
        f"{sum(run.lost for run in runs):,}",
        f"{sum(siblings):,}" if siblings else "",
    ]


def _pooled(runs: Sequence[Run]) -> tuple[list[float], list[float]]:
    """Return the latencies of the gets and of the puts of all rounds."""
    return [s for run in runs for s in run.gets_s], [s for run in runs for s in run.puts_s]


def tail_s(runs: Sequence[Run]) -> float | None:
    """Return the 99.9th percentile of the gets or of the puts, whichever is higher."""
    return max(filter(None, (percentile(its, 999) for its in _pooled(runs))), default=None)


def _ms(seconds: float | None) -> str:
    return number(None if seconds is None else seconds * 1000)
