"""Renders the messages about one key as a text sequence diagram, with one column per host."""

from collections.abc import Sequence
from typing import Any

from dynamo_ray.core.messages.messages import GetDone, PutDone, Refused

WIDTH = 14
LINES_MAX = 400


def draw_ladder(
    trace: Sequence[tuple[int, str, str, Any]],
    hosts: Sequence[str],
    key: bytes,
    notes: Sequence[tuple[int, str]] = (),
) -> str:
    columns = {name: 12 + i * WIDTH for i, name in enumerate(hosts)}
    lines = ["t (ms)".ljust(12) + "".join(name.ljust(WIDTH) for name in hosts)]
    note_rows = [(at, f"{at / 1000:10.2f}  ** {text} **") for at, text in notes]
    arrows = [
        (at, _arrow(at, columns[src], columns[dst], _label(message), columns))
        for at, src, dst, message in trace
        if src in columns and dst in columns and _concerns_key(message, key)
    ]
    rows = [line for _, line in sorted([*note_rows, *arrows], key=lambda row: row[0])]
    if len(rows) > LINES_MAX:
        rows = [*rows[:LINES_MAX], f"… and {len(rows) - LINES_MAX} more lines"]
    return "\n".join(lines + rows)


def _concerns_key(message: Any, key: bytes) -> bool:
    keys = getattr(message, "keys", None)
    # Check the type, because a status message is a dict, whose `keys` is a method.
    return not isinstance(keys, list | tuple) or key in keys


def _label(message: Any) -> str:
    name = type(message).__name__
    if isinstance(message, Refused):
        return f"Refused {int(message.code)}"
    if isinstance(message, PutDone | GetDone) and message.failures:
        return f"{name} failed {int(message.failures[0].code)}"
    if getattr(message, "hint_for", b""):
        return f"{name} (hint)"
    return f"{name}*" if getattr(message, "durable", False) else name


def _arrow(at: int, src: int, dst: int, label: str, columns: dict[str, int]) -> str:
    width = max(columns.values()) + WIDTH
    row = [" "] * width
    for column in columns.values():
        row[column] = "|"
    low, high = min(src, dst), max(src, dst)
    for i in range(low + 1, high):
        row[i] = "-"
    row[high - 1 if dst > src else low + 1] = ">" if dst > src else "<"
    text = label[: high - low - 4]
    start = low + max(2, (high - low - len(text)) // 2)
    row[start : start + len(text)] = text
    return (f"{at / 1000:10.2f}".ljust(12) + "".join(row)[12:]).rstrip()
