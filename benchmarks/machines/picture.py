"""Draws throughput and tail latency against the number of machines, as SVG."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping

from benchmarks.machines.throughput import Curve, Throughput
from benchmarks.machines.trial import shown

WIDTH, HEIGHT = 840, 380
TOP, BOTTOM, PLOT_WIDTH = 72, 292, 310
GREY = "#59636e"
# By section: the legend, the colour and the dashes.
LINES = {
    "curve": ("default: a coordinator on each machine", "#0969da", "none"),
    "two": ("two coordinators", "#bc4c00", "2 3"),
    "control": ("independent clusters of three", "#818b98", "7 4"),
}
TITLE = "A model: the real servers and clients, each on a virtual core, at full load"


def svg_of(curves: Mapping[str, Curve]) -> str:
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" role="img"'
        ' font-family="Helvetica, Arial, sans-serif" font-size="13">',
        f"<title>{TITLE}</title>",
        f'<rect width="{WIDTH}" height="{HEIGHT}" rx="6" fill="white"/>',
        _text(WIDTH / 2, 24, TITLE, "middle"),
        *_plot(60, "thousand operations a second", curves, lambda one: one.per_s / 1000),
        *_plot(475, "99.9th percentile, ms", curves, lambda one: one.latencies.percentile_ms(99.9)),
    ]
    left = 60
    for name in curves:
        legend = LINES[name][0]
        parts += _line(name, [(left, 356), (left + 26, 356)]), _text(left + 32, 360, legend)
        left += 60 + 6.6 * len(legend)
    return "\n".join([*parts, "</svg>\n"])


def _plot(
    left: int, title: str, curves: Mapping[str, Curve], figure: Callable[[Throughput], float]
) -> Iterator[str]:
    sizes = sorted({size for curve in curves.values() for size in curve})
    ticks = _ticks(max(figure(point) for curve in curves.values() for point in curve.values()))

    def at(size: int, value: float) -> tuple[float, float]:
        return left + PLOT_WIDTH * size / sizes[-1], BOTTOM - (BOTTOM - TOP) * value / ticks[-1]

    yield _text(left, TOP - 16, title, colour="black")
    for tick in ticks:
        _, y = at(0, tick)
        yield f'<path d="M{left} {y:.1f}h{PLOT_WIDTH}" stroke="#d1d9e0"/>'
        yield _text(left - 8, y + 4, shown(tick), "end")
    for size in sizes:
        yield _text(at(size, 0)[0], BOTTOM + 18, str(size), "middle")
    yield _text(left + PLOT_WIDTH / 2, BOTTOM + 36, "machines", "middle")
    for name in reversed(list(curves)):
        colour, values = LINES[name][1], {size: figure(one) for size, one in curves[name].items()}
        points = [at(size, value) for size, value in values.items()]
        yield _line(name, points)
        yield from (f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3" fill="{colour}"/>' for x, y in points)
        if name != "control":
            x, y = points[-1]
            yield _text(x + 8, y + 4, shown(values[max(values)]), colour=colour)


def _ticks(most: float) -> list[float]:
    """Return up to six round numbers, from 0 to at least `most`."""
    unit = 10.0 ** math.floor(math.log10(most / 5))
    step = next(unit * factor for factor in (1, 2, 5, 10) if 5 * unit * factor >= most)
    return [step * index for index in range(math.ceil(most / step) + 1)]


def _line(name: str, points: list[tuple[float, float]]) -> str:
    _, colour, dashes = LINES[name]
    listed = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    style = f'fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}"'
    return f'<polyline points="{listed}" {style}/>'


def _text(x: float, y: float, text: str, anchor: str = "start", colour: str = GREY) -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" fill="{colour}">{text}</text>'
