"""Renders the screen of `dynamo-ray top` as lines of text that fit a terminal."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import fmean
from textwrap import wrap
from typing import TYPE_CHECKING, NamedTuple

from rich.text import Text

from dynamo_ray.monitor.formatting import duration, pluralize, size

from ..escaping import escaped

if TYPE_CHECKING:
    from dynamo_ray.monitor.history import StatePeriod
    from dynamo_ray.monitor.summary import MemberRow, Summary

SHOWN_S, MIN_SHOWN_S, LATE_S = 120.0, 30.0, 2.0
BLOCKS = "▁▂▃▄▅▆▇█"
SIGNS = {"good": ("●", "green"), "heals": ("◆", "cyan"), "warn": ("▲", "yellow")}
SIGNS["unknown"] = ("?", "yellow")
TROUBLE = ("✖", "red")
UP, GONE = ("━", "dim"), (" ", "")
TRACKS = {"up": UP, "left": GONE, "removed": GONE, "down": ("╳", "red"), "silent": ("╳", "red")}
TRACKS["unknown"] = ("?", "dim")
OTHER = ("╱", "yellow")
STATE_LABELS = {"recovering": "reads back", "unreachable": "cut off"}
LEVELS = {"bad": "red", "good": "green", "": ""}
# Replacements for terminals that show only ASCII.
ASCII = str.maketrans(BLOCKS, "._-=+*%#") | str.maketrans("●◆▲✖━╳╱–…", "*+!x-X/-~")
# Optional table columns are shown only if the time axis keeps at least this width.
AXIS = 32
UNKNOWN = "–"

Columns = Mapping[str, Sequence[float | None]]
StyledText = tuple[str, str]


class TableColumn(NamedTuple):
    """A column of the member table in `dynamo-ray top`, which shows one field of MemberRow."""

    head: str
    width: int
    field: str
    format: Callable[[float], str] = "{:,.0f}".format

    def render(self, row: MemberRow) -> str:
        number = getattr(row, self.field)
        is_estimate = self.field == "keys" and row.keys_estimated
        return UNKNOWN if number is None else "~" * is_estimate + self.format(number)


def latency(seconds: float) -> str:
    if seconds >= 0.9995:
        return f"{seconds:.1f} s"
    ms = seconds * 1000
    return f"{ms:.2f} ms" if ms < 0.995 else f"{ms:.1f} ms" if ms < 9.95 else f"{ms:.0f} ms"


TABLE_COLUMNS = (
    TableColumn("REQ/S", 7, "rate"),
    TableColumn("P99", 7, "p99_s", latency),
    TableColumn("BUSY", 5, "busy", "{:.0%}".format),
    TableColumn("KEYS", 10, "keys"),
    TableColumn("EXACT", 7, "exact_keys"),
    TableColumn("MEMORY", 6, "memory", "{:.0%}".format),
    TableColumn("DATA", 8, "bytes", size),
    TableColumn("HINTS", 7, "hints"),
    TableColumn("FSYNC", 7, "fsync_s", latency),
    TableColumn("DISK", 5, "disk", "{:.0%}".format),
    TableColumn("DEAD", 8, "dead", size),
)
MIN_COLUMNS = 2


class Axis(NamedTuple):
    """A chart's time axis: `width` characters that span `shown_s` seconds, up to the time `end`."""

    end: float
    width: int
    shown_s: float

    def place(self, time_s: float) -> int:
        """Return the character position of a time on the axis, negative if left of the axis."""
        return min(
            self.width - 1, math.floor((time_s - self.end) / self.shown_s * self.width) + self.width
        )

    def spread(
        self, columns: Columns, name: str, aggregate: Callable[[list[float]], float]
    ) -> list[float | None]:
        """Resample the time series `columns[name]` to one value per character of the axis.

        `aggregate` combines the samples that fall on one character. Gaps in the data become None.
        """
        found: list[list[float]] = [[] for _ in range(self.width)]
        for at, number in zip(columns["at"], columns[name], strict=True):
            if at is not None and number is not None and (place := self.place(at)) >= 0:
                found[place].append(number)
        joined = [aggregate(numbers) if numbers else None for numbers in found]
        late = math.ceil(LATE_S / self.shown_s * self.width)
        for place, numbers in enumerate(found):  # fill short gaps with the previous value
            if not numbers:
                earlier = reversed(range(max(0, place - late), place))
                joined[place] = next((joined[at] for at in earlier if found[at]), None)
        return joined


def render_screen(
    summary: Summary,
    columns: Columns,
    width: int,
    height: float = math.inf,
    ascii_only: bool = False,
) -> list[Text]:
    name_width = max(8, *(len(row.name) for row in summary.members))
    cells, used = [], name_width + 2 + 10
    for place, cell in enumerate(TABLE_COLUMNS):
        fits = width - used - cell.width - 4 >= max(AXIS, width // 3)
        if place < MIN_COLUMNS or (
            fits and any(cell.render(row) != UNKNOWN for row in summary.members)
        ):
            cells.append(cell)
            used += cell.width + 2
    shown_s = min(SHOWN_S, max(MIN_SHOWN_S, summary.at - summary.began_at))
    axis = Axis(summary.at, max(8, min(int(SHOWN_S), width - used - 2)), shown_s)
    top = [*_head(summary, width), [], *_graphs(summary, columns, axis, used)]
    heads: list[StyledText] = [("MEMBER".ljust(name_width + 2) + "STATE".ljust(10), "dim")]
    heads += [(f"  {cell.head:>{cell.width}}", "dim") for cell in cells]
    began = f"{duration(shown_s)} ago"
    heads.append((f"  {began}{'now':>{max(4, axis.width - len(began))}}", "dim"))
    events = [*_events(summary)]
    heals = [*_heals(summary)][:3]
    free_lines = height - len(top) - 1 - len(heals) - min(len(events), 3) - 2
    rows = _visible_members(summary.members, max(2, free_lines))
    members = [_member(row, summary.runs[row.name], axis, cells, name_width) for row in rows]
    if rest := len(summary.members) - len(rows):
        members.append([(f"and {rest} more", "dim")])
    below = [*heals, *events]
    free_lines = height - len(top) - 1 - len(members) - 2
    found = [*top, heads, *members, [], *below[: int(max(0, min(free_lines, len(below))))]]
    found = found[: int(min(height, len(found)))]
    if ascii_only:
        found = [[(text.translate(ASCII), style) for text, style in line] for line in found]
    safe = ([(escaped(text), style) for text, style in line] for line in found)
    shown = [Text.assemble(*line, no_wrap=True, end="") for line in safe]
    for text in shown:
        text.truncate(width, overflow="crop" if ascii_only else "ellipsis")
        text.rstrip()
    return shown


def _head(summary: Summary, width: int) -> Iterator[list[StyledText]]:
    settings = summary.settings
    shape = "N={n} R={r} W={w}   {partitions} partitions".format_map(settings)
    shape += "   encrypted" * bool(settings["encrypted"])
    clock = time.strftime("%H:%M:%S", time.localtime(summary.at))
    gap = max(3, width - len(summary.name) - 3 - len(shape) - len(clock))
    yield [(summary.name, "bold"), (f"   {shape}", "dim"), (" " * gap + clock, "dim")]
    sign, colour = SIGNS.get(summary.health.level, TROUBLE)
    first, *more = wrap(summary.health.sentence, max(20, width - 2)) or [""]
    yield [(f"{sign} ", colour), (first, f"bold {colour}")]
    for line in more:
        yield [(f"  {line}", f"bold {colour}")]
    for line in wrap(summary.health.more, max(20, width - 2)):
        yield [(f"  {line}", "")]
    if totals := summary.totals:
        counts = [f"{totals.nodes_up} of {pluralize(totals.nodes, 'node')} up"]
        if totals.keys is not None:
            about = "~" * totals.is_estimate
            counts.append(about + pluralize(totals.keys, "key"))
            counts += [f"{about}{totals.exact_keys:,} of them exact"] * bool(totals.exact_keys)
        yield [(f"  {', '.join(counts)}", "")]


def _graphs(
    summary: Summary, columns: Columns, axis: Axis, used: int
) -> Iterator[list[StyledText]]:
    reads, writes = (axis.spread(columns, name, fmean) for name in ("reads", "writes"))
    sums = [None if r is None else r + (w or 0) for r, w in zip(reads, writes, strict=True)]
    now = summary.now
    rate = UNKNOWN if now.reads is None else f"{now.reads + (now.writes or 0):,.0f}/s"
    p99 = UNKNOWN if now.p99_s is None else latency(now.p99_s)
    if now.at_nodes is not None:
        drawn = _sparkline(axis.spread(columns, "at_nodes", fmean), 0.0)
        what, number = "requests at the nodes", f"{now.at_nodes:,.0f}/s"
        yield [(what, ""), (number.rjust(used - len(what)), "bold"), (f"  {drawn}", "blue")]
    for what, number, drawn, style in (
        ("attempts at coordinators", rate, _sparkline(sums, 0.0), "blue"),
        ("latency p99", p99, _sparkline(_logs(axis.spread(columns, "p99_s", max))), "magenta"),
    ):
        yield [(what, ""), (number.rjust(used - len(what)), "bold"), (f"  {drawn}", style)]
    failed = axis.spread(columns, "failed", max)
    if any(failed):
        drawn = _sparkline([number or None for number in failed], 0.0)
        what, number = "failed, last minute", UNKNOWN if now.reads is None else f"{now.failed:,}"
        yield [(what, ""), (number.rjust(used - len(what)), "bold"), (f"  {drawn}", "red")]
    if redis := summary.redis:
        what = f"Redis, {pluralize(redis.connections, 'connection')}"
        rate = UNKNOWN if redis.rate is None else f"{redis.rate:,.0f}/s"
        where = ", ".join(redis.urls) or f"port {redis.port}, not listening"
        yield [(what, ""), (f" {rate}".rjust(used - len(what)), "bold"), (f"  {where}", "dim")]


def _logs(numbers: Sequence[float | None]) -> list[float | None]:
    return [math.log(number) if number else None for number in numbers]  # latencies vary widely


def _sparkline(numbers: Sequence[float | None], least: float | None = None) -> str:
    known = [number for number in numbers if number is not None]
    if not known:
        return ""
    low = min(known) if least is None else least
    # Use a minimum range, so that small fluctuations do not look like spikes.
    span = max(max(known) - low, math.log(10) if least is None else 1.0)
    return "".join(
        " " if number is None else BLOCKS[min(7, int((number - low) / span * 7.99))]
        for number in numbers
    )


def _visible_members(members: Sequence[MemberRow], height: float) -> list[MemberRow]:
    if len(members) <= height:
        return list(members)
    order = sorted(members, key=lambda row: (row.state == "up", not row.odd))
    return order[: int(height) - 1]


def _member(
    row: MemberRow,
    runs: Sequence[StatePeriod],
    axis: Axis,
    cells: Sequence[TableColumn],
    name_width: int,
) -> list[StyledText]:
    state = row.state.partition(" ")[0]
    colour = "green" if state == "up" else TRACKS.get(state, OTHER)[1]
    line: list[StyledText] = [(row.name.ljust(name_width + 2), "bold")]
    line.append((STATE_LABELS.get(state, row.label or state).ljust(10), colour))
    for cell in cells:
        style = "bold yellow" if cell.field in row.odd else ""
        line.append((f"  {cell.render(row):>{cell.width}}", style))
    return [*line, ("  ", ""), *_track(runs, axis)]


def _track(runs: Sequence[StatePeriod], axis: Axis) -> list[StyledText]:
    """Draw a member's up/down history as a timeline. Even a brief outage gets a whole character."""
    states = [""] * axis.width
    for place, run in enumerate(runs):
        until = runs[place + 1].at if place + 1 < len(runs) else axis.end
        for at in range(max(0, axis.place(run.at)), axis.place(until) + 1):
            if states[at] in ("", "up"):
                states[at] = run.state
    return [GONE if not state else TRACKS.get(state, OTHER) for state in states]


def _heals(summary: Summary) -> Iterator[list[StyledText]]:
    for heal in summary.healing:
        yield [(f"{heal.what}: ", "bold"), (", ".join(filter(None, [heal.much, heal.takes])), "")]


def _events(summary: Summary) -> Iterator[list[StyledText]]:
    for event in reversed(summary.events):
        clock = time.strftime("%H:%M:%S", time.localtime(event.at))
        yield [(f"{clock}  ", "dim"), (event.text, LEVELS[event.level])]
    if not summary.events:
        watched = duration(summary.at - summary.began_at)
        yield [(f"nothing has happened in the {watched} since this began to watch", "dim")]
