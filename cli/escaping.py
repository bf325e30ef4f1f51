"""Escapes the characters with which stored data could command a terminal or reorder its text."""

from __future__ import annotations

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
    """Return `value` as JSON in which all control characters are escaped, but letters are not."""
    text = json.dumps(value, indent=indent, ensure_ascii=False, default=str)
    return CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)
