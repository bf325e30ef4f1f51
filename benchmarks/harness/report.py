"""Summarises benchmark samples as percentiles and ratios, in a table or as JSON.

Each reported value is the median over all rounds. Ratios to the baseline are computed within each
round before taking the median, so that background load cancels out. If a round has too few calls
for a percentile, all rounds are pooled and the cell gets a star. If there are still too few, the
cell stays empty: the p99.9 of 300 calls would only be their maximum.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median, quantiles
from typing import Any, NamedTuple

from rich.console import Console
from rich.table import Table

PERCENTILES = {"p50_ms": 500, "p99_ms": 990, "p999_ms": 999}  # in thousandths, to avoid rounding
FIGURES = (*PERCENTILES, "keys_per_s", "servers_us", "client_us")
HEADINGS = {
    "p50_ms": "p50 ms",
    "p99_ms": "p99 ms",
    "p999_ms": "p99.9 ms",
    "keys_per_s": "keys/s",
    "servers_us": "servers' cpu µs/key",
    "client_us": "client's cpu µs/key",
}
TABLE_WIDTH = 180


@dataclass(frozen=True)
class Round:
    """The result of one workload of one contestant in one round."""

    latencies_s: tuple[float, ...]
    elapsed_s: float
    keys_per_call: int = 1
    servers_s: float = 0.0  # CPU time, or 0 if unknown
    client_s: float = 0.0

    @property
    def keys(self) -> int:
        return len(self.latencies_s) * self.keys_per_call

    @property
    def keys_per_s(self) -> float:
        return self.keys / self.elapsed_s


class Figure(NamedTuple):
    """A table cell: a value, its ratio to the baseline, and whether rounds had to be pooled."""

    value: float | None
    ratio: float | None
    pooled: bool


def percentile(latencies: Sequence[float], thousandths: int) -> float | None:
    """Return the nearest-rank percentile, or None if it would be the largest sample."""
    rank = -(-len(latencies) * thousandths // 1000)
    return sorted(latencies)[rank - 1] if rank < len(latencies) else None


def figure_of(taken: Round, name: str) -> float | None:
    if name == "keys_per_s":
        return taken.keys_per_s
    if name in ("servers_us", "client_us"):
        cpu_s = taken.servers_s if name == "servers_us" else taken.client_s
        return cpu_s / taken.keys * 1e6 if cpu_s and taken.keys else None
    found = percentile(taken.latencies_s, PERCENTILES[name])
    return None if found is None else found * 1000


def pool(rounds: Sequence[Round]) -> Round:
    latencies = tuple(latency for taken in rounds for latency in taken.latencies_s)
    elapsed, servers, client = (
        sum(getattr(taken, what) for taken in rounds)
        for what in ("elapsed_s", "servers_s", "client_s")
    )
    return Round(latencies, elapsed, rounds[0].keys_per_call, servers, client)


def ratios(rounds: Sequence[Round], baseline: Sequence[Round], name: str) -> list[float]:
    """Return the metric `name` divided by the baseline's, for each round in which both have it."""
    ours = (figure_of(taken, name) for taken in rounds)
    theirs = (figure_of(taken, name) for taken in baseline)
    pairs = zip(ours, theirs, strict=True)
    return [mine / base for mine, base in pairs if mine is not None and base]


def figure(rounds: Sequence[Round], baseline: Sequence[Round], name: str) -> Figure:
    by_round = [figure_of(taken, name) for taken in rounds]
    known = [value for value in by_round if value is not None]
    whole = len(known) == len(by_round)
    value = median(known) if whole else figure_of(pool(rounds), name)
    if not baseline:
        return Figure(value, None, pooled=not whole)
    paired = ratios(rounds, baseline, name)
    if len(paired) == len(by_round):
        return Figure(value, median(paired), pooled=False)
    ours, theirs = figure_of(pool(rounds), name), figure_of(pool(baseline), name)
    return Figure(value, ours / theirs if ours is not None and theirs else None, pooled=not whole)


def summarise(
    results: Mapping[tuple[str, str], Sequence[Round]], baseline: str
) -> list[dict[str, Any]]:
    """Return one JSON-serialisable row of statistics per (workload, contestant) in `results`."""
    lines = []
    for (workload, contestant), rounds in results.items():
        base = results.get((workload, baseline), ())
        spread = ratios(rounds, base, "p50_ms") if base else []
        lines.append(
            {
                "workload": workload,
                "contestant": contestant,
                "calls": sum(len(taken.latencies_s) for taken in rounds),
                "figures": {name: figure(rounds, base, name)._asdict() for name in FIGURES},
                "p50_ratio_by_round": spread,
                "rounds": [_plain(taken) for taken in rounds],
            }
        )
    return lines


def _plain(taken: Round) -> dict[str, Any]:
    return {
        "calls": len(taken.latencies_s),
        "elapsed_s": taken.elapsed_s,
        **{name: figure_of(taken, name) for name in FIGURES},
    }


def ordered(
    lines: Sequence[dict[str, Any]], workloads: Sequence[str], contestants: Sequence[str]
) -> list[dict[str, Any]]:
    """Sort result rows by workload and then by contestant, in the order of the given names."""
    return sorted(
        lines,
        key=lambda line: (
            workloads.index(line["workload"]),
            contestants.index(line["contestant"]),
        ),
    )


def table(lines: Sequence[dict[str, Any]], baseline: str) -> Table:
    title = f"× is the ratio to the {baseline}, the median over rounds"
    page = Table(title=title, title_justify="left")
    page.add_column("", no_wrap=True)
    for name in FIGURES:
        page.add_column(HEADINGS[name], justify="right")
        page.add_column("×", justify="right", style="dim")
    page.add_column("p50 × by round", justify="right", style="dim")
    page.add_column("calls", justify="right", style="dim")
    workload = None
    for line in lines:
        if line["workload"] != workload:
            workload = line["workload"]
            page.add_section()
            page.add_row(f"[bold]{workload}[/bold]")
        page.add_row(*_cells(line))
    return page


def _cells(line: dict[str, Any]) -> list[str]:
    cells = ["  " + line["contestant"]]
    for name in FIGURES:
        found = Figure(**line["figures"][name])
        cells += [
            number(found.value) + ("*" if found.pooled and found.value else ""),
            times(found.ratio),
        ]
    spread = line["p50_ratio_by_round"]
    cells.append(f"{min(spread):.2f} … {max(spread):.2f}" if spread else "–")
    cells.append(f"{line['calls']:,}")
    return cells


def find(lines: Sequence[dict[str, Any]], workload: str, contestant: str, name: str) -> Figure:
    """Return a figure from the rows of `summarise`. It has no value if it was not measured."""
    for line in lines:
        if (line["workload"], line["contestant"]) == (workload, contestant):
            return Figure(**line["figures"][name])
    return Figure(None, None, pooled=False)


def markdown(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    """Return the lines of a table in Markdown."""
    head, *body = (
        "|" + "".join(f" {cell} |" if cell else " |" for cell in cells) for cells in (heads, *rows)
    )
    return [head, "|---" * len(heads) + "|", *body]


def number(value: float | None) -> str:
    """Format a number with about three significant digits, or as a dash if it is None."""
    if value is None:
        return "–"
    if value >= 1000:
        return f"{round(value, -len(str(int(value))) + 3):,.0f}"
    return f"{value:.{3 if value < 1 else 2 if value < 10 else 1 if value < 100 else 0}f}"


def times(ratio: float | None) -> str:
    if ratio is None:
        return "–"
    return f"{ratio:.0f}" if ratio >= 100 else f"{ratio:.1f}" if ratio >= 10 else f"{ratio:.2f}"


def spread(values: Sequence[float], digits: int = 2) -> str:
    """Format the median of `values`, followed by their interquartile range and full range."""
    if not values:
        return "–"
    low, high = min(values), max(values)
    quarter, middle, three = quantiles(values, n=4, method="inclusive") if low < high else [low] * 3
    shown = [f"{value:.{digits}f}" for value in (middle, quarter, three, low, high)]
    return "{} (half of the rounds {} … {}, all {} … {})".format(*shown)


def show(lines: Sequence[dict[str, Any]], baseline: str, notes: Sequence[str]) -> None:
    console = Console()
    if console.width < TABLE_WIDTH:
        console = Console(width=TABLE_WIDTH)  # do not squeeze cells to fit a narrow terminal
    console.print(table(lines, baseline))
    for note in ("* computed from all rounds together, because one has too few calls", *notes):
        console.print(note, style="dim", markup=False, highlight=False)


def save(path: Path, lines: Sequence[dict[str, Any]], facts: Mapping[str, Any]) -> None:
    path.write_text(json.dumps({**facts, "results": list(lines)}, indent=1) + "\n")
