"""Formats a section's results as a Markdown table. All ratios are taken within a round."""

from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import median

from benchmarks.questions.call_cost.loads import Turn
from benchmarks.questions.call_cost.sections import IN_FLIGHT, Case, Row

Rounds = Mapping[Case, Sequence[Turn]]
"""The results of each case in one checkout, in the order of the rounds."""


def table(
    rows: Sequence[Row],
    shares: Mapping[Case, Sequence[float]],
    here: Rounds,
    other: Rounds | None = None,
) -> list[str]:
    """Return the table's lines, and then a line for each case in which calls failed."""
    heads = ["call", "load", "this checkout", "fast path", "beside", "ratio", "CPU ratio"]
    if other:
        heads += ["ratio in the other checkout", "this ÷ other", "CPU, this ÷ other"]
    lines = [heads, ["---"] * len(heads)]
    for case, beside in rows:
        cells = [_name(case), case.load, _absolute(case, here[case])]
        cells.append("; ".join(f"{share:.0%}" for share in shares[case]))
        cells += [_name(beside), *_ratios(case, here[case], here[beside])] if beside else [""] * 3
        if other:
            cells.append(_ratios(case, other[case], other[beside])[0] if beside else "")
            cells += _ratios(case, here[case], other[case])
        lines.append(cells)
    notes = [*_failures("this checkout", here), *_failures("the other checkout", other or {})]
    return [*(f"| {' | '.join(cells)} |" for cells in lines), *notes]


def copies_line(case: Case, by_checkout: Sequence[float]) -> str:
    counts = "; in the other checkout ".join(f"{copies:.1f}" for copies in by_checkout)
    return f"{_name(case)}, {case.load}: copies of the value sent: {counts}"


def _name(case: Case) -> str:
    nodes, down, fault = case.setup
    options = ", strict" * case.strict + ", client coordinates" * case.coordinates
    return case.call + options + f", {down} of {nodes} {fault}" * bool(down)


def _absolute(case: Case, turns: Sequence[Turn]) -> str:
    seconds = median(turn.wall_s for turn in turns)
    return f"{1 / seconds:,.0f}/s" if _is_pace(case) else f"{seconds * 1e6:,.0f} µs"


def _ratios(case: Case, turns: Sequence[Turn], references: Sequence[Turn]) -> list[str]:
    """Format the ratio of the times or paces, and that of the CPU times."""
    pairs = list(zip(turns, references, strict=True))
    times = [turn.wall_s / reference.wall_s for turn, reference in pairs]
    ratios, unit = ([1 / one for one in times], "pace") if _is_pace(case) else (times, "time")
    return [
        f"{median(ratios):.2f} × {unit} ({min(ratios):.2f} … {max(ratios):.2f})",
        f"{median(turn.cpu_s / reference.cpu_s for turn, reference in pairs):.2f}",
    ]


def _is_pace(case: Case) -> bool:
    return case.load == IN_FLIGHT or case.call.endswith("_many")


def _failures(checkout: str, rounds: Rounds) -> list[str]:
    lines = []
    for case, turns in rounds.items():
        if errors := sum((Counter(turn.errors) for turn in turns), Counter[str]()):
            lines.append(
                f"{checkout}, {_name(case)}, {case.load}: {errors.total():,} of"
                f" {sum(turn.calls for turn in turns):,} calls failed ({', '.join(errors)})"
            )
    return lines
