"""Unites two records of a table's column types (add_ons/rows/catalog.py), for the rows of both."""

import json
from typing import Any

NULL = ["null"]  # the type of a column that has had no value yet


def united_types(old: bytes, new: bytes) -> bytes | None:
    """Return a record with the columns of both, or None if they disagree on a column's type."""
    if old == new:
        return new
    try:
        records = {json.dumps(json.loads(one)): one for one in (old, new)}
        both = json.dumps(_united(json.loads(old), json.loads(new)))
    except ValueError, RecursionError:
        return None
    return records.get(both, both.encode())


def _united(old: Any, new: Any) -> Any:
    if old == new or NULL in (old, new):
        return new if old == NULL else old
    if isinstance(old, dict) and isinstance(new, dict):
        return {name: _united(old.get(name, NULL), new.get(name, NULL)) for name in old | new}
    if isinstance(old, list) and isinstance(new, list):
        return list(map(_united, old, new, strict=True))
    raise ValueError("the types differ")
