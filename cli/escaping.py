"""Escapes control characters, so that printing stored data cannot manipulate the terminal."""

import json
import re
from typing import Any

# Control characters except tabs and line ends, Unicode's line separators, and its Bidi_Control.
CONTROLS = re.compile(
    r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]|\r(?!\n)"
)


def escaped(text: str) -> str:
    """Return `text` with control characters written as in Python, such as `\\x1b`."""
    return CONTROLS.sub(lambda found: ascii(found[0])[1:-1], text)


def json_text(value: Any, indent: int | None = None) -> str:
    """Return `value` as JSON, with control characters escaped and other Unicode left as it is."""
    return escaped_json(json.dumps(value, indent=indent, ensure_ascii=False, default=str))


def escaped_json(text: str) -> str:
    """Escape the control characters that `json` has left in `text`."""
    if text.isascii() and "\x7f" not in text:
        return text
    return CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)
