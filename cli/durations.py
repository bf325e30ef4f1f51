"""Parses durations such as `90`, `10m` and `1h30m`."""

import math
import re
from decimal import Decimal

import typer

UNITS_MS = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
PART = re.compile(r"([0-9]+(?:\.[0-9]+)?|\.[0-9]+) ?(ms|s|m|h|d) ?")
EXAMPLES = "10m, 2h or 7d"


def seconds_of(text: str) -> float:
    """Return a duration in seconds. Raises ValueError unless it is a number, or has units."""
    if text and not PART.sub("", text):
        parts_ms = [Decimal(number) * UNITS_MS[unit] for number, unit in PART.findall(text)]
        return float(sum(parts_ms) / 1000)
    return float(text)


def checked_seconds(least: float | None, most: float | None, given: str | float) -> float:
    """Return an option's value in seconds. Raises BadParameter if it is invalid or out of range."""
    try:
        seconds = seconds_of(str(given))
    except ValueError:
        seconds = math.nan
    if math.isnan(seconds):
        why = f"{given!r} is not a duration; give seconds, or a time such as {EXAMPLES}"
        raise typer.BadParameter(why)
    if least is not None and seconds < least:
        raise typer.BadParameter(f"{given} is too short; give at least {_text(least)}")
    if most is not None and seconds > most:
        raise typer.BadParameter(f"{given} is too long; give at most {_text(most)}")
    return seconds


def _text(seconds: float) -> str:
    unit = next((unit for unit in "dhm" if seconds and not seconds * 1000 % UNITS_MS[unit]), "s")
    return f"{seconds * 1000 / UNITS_MS[unit]:.10g}{unit}"
