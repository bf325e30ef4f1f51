"""Draws each store's latency over time as SVG, with a panel for a kill and one for a hang."""

from collections.abc import Iterator, Mapping
from math import ceil, floor, log10

from benchmarks.harness.faults import HUNG, KILLED, Fault
from benchmarks.harness.schedule import Run
from benchmarks.harness.svg import GREY, document, polyline, round_ticks, text
from benchmarks.questions.latency_across_failure.table import Results

WIDTH, HEIGHT = 840, 370
LEFT, RIGHT, GAP, TOP, BOTTOM = 88, 820, 30, 84, 290
COLOURS = "#0969da", "#bc4c00"
ROLES = "node", "master", "leader"
# The title of each panel, and the marks at the fault's start and end.
PANELS = {KILLED: ("killed", ["SIGKILL"]), HUNG: ("hung", ["SIGSTOP", "SIGCONT"])}
STEP_S = 0.1

Curve = list[tuple[float, float]]  # seconds into the run, and milliseconds


def is_drawn(fault: Fault) -> bool:
    return fault.role in ROLES and fault.kind in PANELS


def curve_of(runs: list[Run]) -> Curve:
    """Return the slowest call of each step, in the round with the median longest pause."""
    run = sorted(runs, key=lambda one: one.longest_pause_s)[len(runs) // 2]
    slowest: dict[int, float] = {}
    for due_s, latency_s in run.timeline:
        step = int(due_s / STEP_S)
        slowest[step] = max(slowest.get(step, 0.0), latency_s)
    return [((step + 0.5) * STEP_S, 1000 * latency_s) for step, latency_s in slowest.items()]


def svg_of(stores: Mapping[str, Results], seconds: float) -> str:
    panels: dict[str, dict[str, Curve]] = {}
    legend: dict[str, str] = {}
    for (name, results), colour in zip(stores.items(), COLOURS, strict=False):
        for fault, runs in results.runs.items():
            if fault and is_drawn(fault):
                panels.setdefault(fault.kind, {})[colour] = curve_of(runs)
                legend[colour] = f"{name}: {'a' if fault.role == 'node' else 'the'} {fault.role}"
    shown = [ms for curves in panels.values() for curve in curves.values() for _, ms in curve]
    powers = range(floor(log10(min([0.1, *shown]))), ceil(log10(max([10, *shown]))) + 1)
    parts = [text(LEFT - 8, _y(10**one, powers) + 4, f"{10**one:,g} ms", "end") for one in powers]
    width = (RIGHT - LEFT + GAP) / max(1, len(panels))
    for place, kind in enumerate(kind for kind in PANELS if kind in panels):
        parts += _panel(kind, panels[kind], LEFT + place * width, width - GAP, seconds, powers)
    for place, (colour, words) in enumerate(legend.items()):
        left = LEFT + 220 * place
        parts.append(polyline([(left, 348), (left + 26, 348)], colour, "none"))
        parts.append(text(left + 32, 352, words))
    title = f"The slowest get or put of every {1000 * STEP_S:g} ms, while one server fails"
    return document(WIDTH, HEIGHT, title, parts)


def _panel(
    kind: str, curves: dict[str, Curve], left: float, width: float, seconds: float, powers: range
) -> Iterator[str]:
    def x(at_s: float) -> float:
        return left + width * at_s / seconds

    title, marks = PANELS[kind]
    span = [x(at_s) for at_s in Fault("", kind).span_s(seconds)]
    yield text(left + width / 2, TOP - 30, f"One server is {title}", "middle", "black")
    yield f'<path d="M{span[0]:.1f} {TOP}H{span[1]:.1f}V{BOTTOM}H{span[0]:.1f}z" fill="#f0f2f5"/>'
    for power in powers:
        yield f'<path d="M{left:.1f} {_y(10**power, powers):.1f}h{width:.1f}" stroke="#d1d9e0"/>'
    for tick in round_ticks(seconds):
        if tick <= seconds:
            yield text(x(tick), BOTTOM + 18, f"{tick:g}", "middle")
    yield text(left + width / 2, BOTTOM + 36, "seconds", "middle")
    for at, mark in zip(span, marks, strict=False):
        yield f'<path d="M{at:.1f} {TOP}V{BOTTOM}" stroke="{GREY}" stroke-dasharray="2 3"/>'
        yield text(at, TOP - 6, mark, "middle")
    for colour, curve in reversed(curves.items()):
        yield polyline([(x(at_s), _y(ms, powers)) for at_s, ms in curve], colour, "none")


def _y(ms: float, powers: range) -> float:
    return BOTTOM - (BOTTOM - TOP) * (log10(ms) - powers[0]) / (powers[-1] - powers[0])
