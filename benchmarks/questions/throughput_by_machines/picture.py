"""Draws throughput and tail latency against the number of machines, as SVG."""

from collections.abc import Callable, Iterator, Mapping

from benchmarks.harness.svg import document, polyline, round_ticks, text
from benchmarks.questions.throughput_by_machines.throughput import Curve, Throughput
from benchmarks.questions.throughput_by_machines.trial import shown

WIDTH, HEIGHT = 840, 380
TOP, BOTTOM, PLOT_WIDTH = 72, 292, 310
# By section: the legend, the colour and the dashes.
LINES = {
    "curve": ("default: a coordinator on each machine", "#0969da", "none"),
    "two": ("two coordinators", "#bc4c00", "2 3"),
    "control": ("independent clusters of three", "#818b98", "7 4"),
}
TITLE = "A model: the real servers and clients, each on a virtual core, at full load"


def svg_of(curves: Mapping[str, Curve]) -> str:
    parts = [
        *_plot(60, "thousand operations a second", curves, lambda one: one.per_s / 1000),
        *_plot(475, "99.9th percentile, ms", curves, lambda one: one.latencies.percentile_ms(99.9)),
    ]
    left = 60
    for name in curves:
        legend = LINES[name][0]
        parts += _line(name, [(left, 356), (left + 26, 356)]), text(left + 32, 360, legend)
        left += 60 + 6.6 * len(legend)
    return document(WIDTH, HEIGHT, TITLE, parts)


def _plot(
    left: int, title: str, curves: Mapping[str, Curve], figure: Callable[[Throughput], float]
) -> Iterator[str]:
    sizes = sorted({size for curve in curves.values() for size in curve})
    ticks = round_ticks(max(figure(point) for curve in curves.values() for point in curve.values()))

    def at(size: int, value: float) -> tuple[float, float]:
        return left + PLOT_WIDTH * size / sizes[-1], BOTTOM - (BOTTOM - TOP) * value / ticks[-1]

    yield text(left, TOP - 16, title, colour="black")
    for tick in ticks:
        _, y = at(0, tick)
        yield f'<path d="M{left} {y:.1f}h{PLOT_WIDTH}" stroke="#d1d9e0"/>'
        yield text(left - 8, y + 4, shown(tick), "end")
    for size in sizes:
        yield text(at(size, 0)[0], BOTTOM + 18, str(size), "middle")
    yield text(left + PLOT_WIDTH / 2, BOTTOM + 36, "machines", "middle")
    for name in reversed(list(curves)):
        colour, values = LINES[name][1], {size: figure(one) for size, one in curves[name].items()}
        points = [at(size, value) for size, value in values.items()]
        yield _line(name, points)
        yield from (f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3" fill="{colour}"/>' for x, y in points)
        if name != "control":
            x, y = points[-1]
            yield text(x + 8, y + 4, shown(values[max(values)]), colour=colour)


def _line(name: str, points: list[tuple[float, float]]) -> str:
    return polyline(points, *LINES[name][1:])
