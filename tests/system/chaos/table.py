"""Formats the results of chaos drills as a Markdown table."""

from collections.abc import Sequence

from tests.system.chaos.drills import DrillResult

HEAD = (
    "| fault | lasted | puts | failed | unknown | gets | failed | strict refused | longest gap "
    "| p99 before | p99 after 1 s | detected | settled | lost |\n"
    "|---|---|---|---|---|---|---|---|---|---|---|---|---|---|"
)


def markdown(drilled: Sequence[DrillResult]) -> str:
    return "\n".join([HEAD, *map(_row, drilled)])


def _row(one: DrillResult) -> str:
    counts = [one.puts, one.puts_failed, one.puts_unknown, one.gets, one.gets_failed]
    cells = [
        one.fault,
        f"{one.lasted_s:g} s",
        *(f"{count:,}" for count in (*counts, one.strict_failed)),
        f"{one.longest_gap_s:.2f} s",
        *(_with(" ms", value) for value in (one.p99_before_ms, one.p99_after_ms)),
        *(_with(" s", value) for value in (one.detected_s, one.settled_s)),
        f"{one.lost}",
    ]
    return f"| {' | '.join(cells)} |"


def _with(unit: str, value: float | None) -> str:
    return "–" if value is None else f"{value:g}{unit}"
