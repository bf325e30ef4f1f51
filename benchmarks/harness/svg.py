"""The parts that the benchmarks' SVG plots share."""

import math
from collections.abc import Iterable

GREY = "#59636e"


def document(width: int, height: int, title: str, parts: Iterable[str]) -> str:
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" role="img"'
        ' font-family="Helvetica, Arial, sans-serif" font-size="13">',
        f"<title>{title}</title>",
        f'<rect width="{width}" height="{height}" rx="6" fill="white"/>',
        text(width / 2, 24, title, "middle"),
    ]
    return "\n".join([*head, *parts, "</svg>\n"])


def round_ticks(most: float) -> list[float]:
    """Return up to six round numbers, from 0 to at least `most`."""
    unit = 10.0 ** math.floor(math.log10(most / 5))
    step = next(unit * factor for factor in (1, 2, 5, 10) if 5 * unit * factor >= most)
    return [step * index for index in range(math.ceil(most / step) + 1)]


def polyline(points: Iterable[tuple[float, float]], colour: str, dashes: str) -> str:
    listed = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    style = f'fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}"'
    return f'<polyline points="{listed}" {style}/>'


def text(x: float, y: float, words: str, anchor: str = "start", colour: str = GREY) -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" fill="{colour}">{words}</text>'
