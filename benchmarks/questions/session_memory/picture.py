"""Draws the memory of each node and of Redis over time, as SVG."""

from benchmarks.harness.svg import GREY, document, polyline, round_ticks, text
from benchmarks.questions.session_memory.memory import REDIS, Record

WIDTH, HEIGHT = 840, 380
LEFT, RIGHT, TOP, BOTTOM = 60, 810, 84, 300
COLOURS = {"n1": "#0969da", "n2": "#54aeff", "n3": "#8250df", REDIS: "#bc4c00"}


def svg_of(record: Record) -> str:
    curves = {name: record.growth(name) for name in record.empty}
    ticks = round_ticks(max(1, *(size for curve in curves.values() for _, size in curve)))
    end_s = max(1, record.samples[-1]["at_s"])

    def at(seconds: float, size: float) -> tuple[float, float]:
        return LEFT + (RIGHT - LEFT) * seconds / end_s, BOTTOM - (BOTTOM - TOP) * size / ticks[-1]

    parts = [text(LEFT, TOP - 32, "resident MB, above the empty process", colour="black")]
    for tick in ticks:
        _, y = at(0, tick)
        parts.append(f'<path d="M{LEFT} {y:.1f}H{RIGHT}" stroke="#d1d9e0"/>')
        parts.append(text(LEFT - 8, y + 4, f"{tick:,g}", "end"))
    for minute in round_ticks(end_s / 60):
        if 60 * minute <= end_s:
            parts.append(text(at(60 * minute, 0)[0], BOTTOM + 18, f"{minute:g}", "middle"))
    parts.append(text((LEFT + RIGHT) / 2, BOTTOM + 36, "minutes", "middle"))
    for seconds, event in record.events:
        x, _ = at(min(seconds, end_s), 0)
        parts.append(f'<path d="M{x:.1f} {TOP}V{BOTTOM}" stroke="{GREY}" stroke-dasharray="2 3"/>')
        parts.append(text(x, TOP - 6, event, "middle"))
    for number, (name, curve) in enumerate(curves.items()):
        style, left = (COLOURS[name], "7 4" if name == REDIS else "none"), LEFT + 190 * number
        parts.append(polyline([at(seconds, max(0, size)) for seconds, size in curve], *style))
        parts.append(polyline([(left, 356), (left + 26, 356)], *style))
        parts.append(text(left + 32, 360, f"{name} (empty: {record.empty[name]:.0f} MB)"))
    life = f"{record.life_s / 60:g} minutes" if record.life_s > 60 else f"{record.life_s} s"
    title = f"{record.rate:,} new sessions a second, which live for {life}"
    return document(WIDTH, HEIGHT, title, parts)
