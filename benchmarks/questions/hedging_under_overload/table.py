"""Formats the results as Markdown tables, with one row for each load and checkout."""

from collections import Counter
from collections.abc import Mapping, Sequence
from math import nan
from statistics import median

from benchmarks.harness.report import number, percentile, times
from benchmarks.questions.hedging_under_overload.loads import Load, Turn

HEADS = (
    "load",
    "checkout",
    "puts/s",
    "beside the other",
    "hedged per 1,000 puts",
    "gets with siblings",
    "failed",
    "afterwards: p50 / p99, ms",
)
FULL_KEY_HEADS = (
    "load",
    "checkout",
    "refused/s",
    "unknown",
    "unknown, not applied",
    "failed",
    "other keys' p99: median / worst round, ms",
)
Turns = Mapping[Load, Sequence[Turn]]


def table(ours: Turns, theirs: Turns | None = None) -> list[str]:
    rows: list[Sequence[str]] = []
    full_key_rows: list[Sequence[str]] = []
    for load, turns in ours.items():
        if load.full_key:
            full_key_rows.append(_full_key_row(load, "this", turns))
            full_key_rows += [_full_key_row(load, "other", theirs[load])] if theirs else []
        else:
            rows.append(_row(load, "this", turns, _ratio(turns, theirs[load]) if theirs else ""))
            rows += [_row(load, "other", theirs[load], "")] if theirs else []
    return [*_lines(HEADS, rows), *_lines(FULL_KEY_HEADS, full_key_rows)]


def _lines(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    head, *lines = (f"| {' | '.join(row)} |" for row in (heads, *rows))
    return [head, "|---" * len(heads) + "|", *lines, ""] if rows else []


def _rate(turn: Turn) -> float:
    return turn.counts["puts"] / turn.seconds


def _ratio(ours: Sequence[Turn], theirs: Sequence[Turn]) -> str:
    """Return the median and the range of the rounds' ratios of throughput."""
    ratios = [_rate(a) / _rate(b) for a, b in zip(ours, theirs, strict=True) if _rate(b)]
    if not ratios:
        return ""
    return f"{times(median(ratios))} × ({times(min(ratios))}–{times(max(ratios))})"


def _row(load: Load, checkout: str, turns: Sequence[Turn], ratio: str) -> list[str]:
    counts = sum((turn.counts for turn in turns), Counter[str]())
    light = [turn.light for turn in turns]
    puts = counts["puts"] + sum(len(run.puts_s) for run in light)
    latencies_ms = [1000 * one for run in light for one in (*run.gets_s, *run.puts_s)]
    return [
        str(load),
        checkout,
        number(median(map(_rate, turns))) if load.has_clients else "",
        ratio,
        "" if load.is_exact else number(1000 * counts["hedged"] / max(1, puts)),
        "" if load.is_exact or not load.has_clients else f"{counts['siblings']:,}",
        f"{counts['failed'] + sum(run.failed for run in light):,}",
        " / ".join(number(percentile(latencies_ms, rank)) for rank in (500, 990)),
    ]


def _full_key_row(load: Load, checkout: str, turns: Sequence[Turn]) -> list[str]:
    counts = sum((turn.counts for turn in turns), Counter[str]())
    light = [turn.light for turn in turns]
    p99s_ms = [1000 * (percentile([*run.gets_s, *run.puts_s], 990) or nan) for run in light]
    return [
        str(load),
        checkout,
        number(median(turn.counts["refused"] / turn.seconds for turn in turns)),
        f"{counts['unknown']:,}",
        f"{counts['unknown, not applied']:,}",
        f"{counts['failed'] + sum(run.failed for run in light):,}",
        f"{number(median(p99s_ms))} / {number(max(p99s_ms))}",
    ]
