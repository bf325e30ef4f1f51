"""Shows values of the codec "objects", or of a class, as JSON. Decoding them runs no code."""

import base64
import json
import math
import sys
from collections import deque
from contextlib import suppress
from datetime import date, time
from typing import Any

from ..escaping import json_text

MAGIC = b"\xc1OBJ"  # as in codecs/objects.py, whose import takes time
SHOWN_ITEMS = 100  # of a longer list of numbers, a terminal shows only the ends
MAX_ITEMS = 2**22  # a few bytes can describe an empty array or table with any number of rows
UNREADABLE: Any = object()
# Decoding needs libraries that may be missing, and they convert some values only with an error.
_ERRORS = ValueError, TypeError, ArithmeticError, LookupError, RuntimeError, ImportError
_JSON = frozenset({type(None), bool, int, str})
_AS_IT_IS = _JSON | {float, bytes}


def decoded(value: bytes) -> Any:
    """Return a stored object with dicts and lists as its only containers, or else UNREADABLE."""
    if value.startswith(MAGIC):
        from dynamo_ray.codecs import objects

        with suppress(*_ERRORS):  # its bytes can still be shown
            return _plain(objects.decode(value))
    return UNREADABLE


def _plain(value: Any) -> Any:
    if type(value) in _AS_IT_IS:
        return value
    if isinstance(value, dict):
        named = {
            name if isinstance(name, str) else json_text(for_json(_plain(name))): _plain(one)
            for name, one in value.items()
        }
        return named if len(named) == len(value) else _plain([*value.items()])  # as for 1 and "1"
    if isinstance(value, list | tuple | deque):
        return [*value] if _AS_IT_IS.issuperset(map(type, value)) else [*map(_plain, value)]
    if isinstance(value, set | frozenset):
        items = [*map(_plain, value)]
        return sorted(items, key=None if {*map(type, items)} in ({int}, {str}) else repr)
    if not hasattr(value, "shape"):
        return bytes(value) if isinstance(value, bytearray) else value
    if math.prod(max(1, size) for size in value.shape) > MAX_ITEMS:
        raise ValueError("too many items")
    if hasattr(value, "to_pylist"):  # an Arrow table
        if len({*value.column_names}) < value.num_columns:
            raise ValueError("a dict would lack a column")
        return _plain(value.to_pylist())
    # `tolist` would turn some of numpy's times into integers.
    is_time = getattr(value.dtype, "kind", "") in ("m", "M")
    return _plain((value.astype(str) if is_time else value).tolist())


def for_json(value: Any) -> Any:
    """Return a result of `decoded` with text in place of what JSON lacks, such as dates or NaN."""
    kind = type(value)
    if kind in _JSON:
        return value
    if kind is float:
        return value if math.isfinite(value) else json.dumps(value)
    if kind is dict:
        return {name: for_json(one) for name, one in value.items()}
    if kind is list:
        is_plain = {*map(type, value)} == {float} and math.isfinite(sum(value))  # as in a vector
        return value if is_plain else [*map(for_json, value)]
    if kind is bytes:
        return {"base64": base64.b64encode(value).decode()}
    return value.isoformat() if isinstance(value, date | time) else str(value)


def object_json(value: bytes) -> str:
    """Return a stored object as one line of JSON, or "" for any other value."""
    if (found := decoded(value)) is not UNREADABLE:
        with suppress(ValueError):  # an integer with thousands of digits, or half a character
            return json_text(for_json(found)).encode().decode()
    return ""


def contents_field(value: bytes | None) -> dict[str, Any]:
    """Return the field that the output of --json gains if `value` is a stored object."""
    text = object_json(value or b"")
    return {"contents": json.loads(text)} if text else {}


def object_text(value: bytes, width: int | None = None) -> str:
    """Return a stored object as JSON for a terminal, or "" for any other value."""
    if not (text := object_json(value)):
        return ""
    shown = _shortened(json.loads(text))
    if len(text := json_text(shown)) <= (width or sys.maxsize) or not isinstance(shown, dict):
        return text
    fields = (f" {json_text(name)}: {json_text(one)}" for name, one in shown.items())
    return "{\n" + ",\n".join(fields) + "\n}"


def _shortened(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _shortened(one) for name, one in value.items()}
    if not isinstance(value, list):
        return value
    if len(value) > SHOWN_ITEMS and not any(isinstance(one, str | dict) for one in value):
        value = [*value[:3], f"… {len(value) - 6:,} more", *value[-3:]]
    return [*map(_shortened, value)]
