"""Recognises the rows of a dump by their fields, because filters drop or move its header."""

import json
import math
from collections.abc import Set
from contextlib import suppress
from decimal import Decimal
from enum import Enum, auto
from typing import Any

from dynamo_ray.add_ons.rows.encoding import Number, RowEncoder
from dynamo_ray.client.bulk_write import Item

from ..exits import UsageError
from ..keys.object_text import UNREADABLE, decoded, for_json

KEYS, VALUES = {"key", "key_base64"}, {"value", "value_base64"}
ORDINARY_FIELDS, EXACT_FIELDS = {"sibling", "siblings", "wall_ms"}, {"version", "expiry_ms"}
FIELDS = KEYS | VALUES | ORDINARY_FIELDS | EXACT_FIELDS | {"contents", "exact", "format", ""}
TRUE, FALSE = {"true", "1", "1.0"}, {"", "false", "0", "0.0"}  # as table tools save them
IN_SECONDS = range(10**9, 10**10)  # the years 2001 to 2286


class DumpError(UsageError):
    """Raised if loading a dump would not give what it shows. It stops the whole load."""


class Origin(Enum):
    """The kind of file that a row comes from, judged by the names of its fields."""

    ORDINARY = auto()
    EXACT = auto()
    DOUBTFUL = auto()  # an edited dump, or a table that resembles one
    PAIR = auto()  # a key and a value, as in many tables
    TABLE = auto()


class DumpItem(Item):
    """An item from a dump, with what its row says about the other rows."""

    origin = Origin.PAIR
    sibling, siblings, wall_ms = 0, 1, 0
    dump = 0  # differs between dumps that were joined with their headers


class ExactKey(bytes):
    """The key of a row that its dump marks as that of an exact key."""

    def __hash__(self) -> int:
        return ~super().__hash__()

    def __eq__(self, other: object) -> bool:  # an ordinary key may have the same name
        return type(other) is ExactKey and super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other


class PairItem(Item):
    """A whole row as JSON, which may instead be a dump's row that was cut down to key and value."""

    is_asked_for = False  # whether --key says that the input is a table


def origin_of(names: Set[str], exact: bool) -> Origin:
    """Return the origin of a row with these fields. `exact` is whether --exact was given."""
    ordinary = len(names & ORDINARY_FIELDS)
    if names.isdisjoint(VALUES) and ordinary < len(ORDINARY_FIELDS):
        return Origin.EXACT if names - KEYS == EXACT_FIELDS else Origin.TABLE
    has_others = not names <= (FIELDS if ordinary or "expiry_ms" in names else FIELDS - {"exact"})
    if ordinary >= 2:
        return Origin.ORDINARY
    if names >= EXACT_FIELDS:
        return Origin.DOUBTFUL if has_others and not exact else Origin.EXACT
    if has_others:
        return Origin.TABLE
    is_doubtful = (
        names & {"expiry_ms", "sibling"} or names >= KEYS | VALUES or (exact and "version" in names)
    )
    return Origin.DOUBTFUL if is_doubtful else Origin.PAIR


def dump_item(where: str, row: dict[str, Any], key: bytes, value: bytes) -> DumpItem:
    """Return the item for a dump's row. Raises DumpError if an edit has made the row ambiguous."""
    for name in ("key", "value"):
        if row.get(f"{name}_base64") and row.get(name) not in (None, ""):
            raise DumpError(f"{where} has both {name} and {name}_base64; remove one of them")
    if row.get("contents") not in (None, "") and _is_edited(row["contents"], value):
        raise edit_error(where, "contents")
    sibling, expiry_ms = _number(where, row, "sibling"), _number(where, row, "expiry_ms")
    if expiry_ms in IN_SECONDS:
        raise DumpError(f"{where}: expiry_ms is {expiry_ms}, a time in seconds; multiply by 1000")
    item = DumpItem(key, value, bool(sibling), expiry_ms)
    item.sibling, item.siblings = sibling, max(sibling + 1, _number(where, row, "siblings"))
    if item.siblings > 1:
        with suppress(DumpError):  # if a spreadsheet has rounded it, `sibling` gives the order
            item.wall_ms = _number(where, row, "wall_ms")
    return item


def edit_error(where: str, column: str) -> DumpError:
    return DumpError(
        f"{where}: `{column}` differs from the stored value, which it only shows, so the edit "
        f"would be lost; remove `{column}`, and change the value after loading it"
    )


def is_marked_exact(where: str, row: dict[str, Any]) -> bool:
    """Return whether a row of a dump of both kinds of keys is that of an exact key."""
    cell = row.get("exact")
    text = (cell.text if isinstance(cell, Number) else str(cell or "")).strip().lower()
    if text not in TRUE and text not in FALSE:
        raise DumpError(f"{where}: exact must be true or empty, not {text!r:.40}; correct it")
    return text in TRUE


def has_duration(where: str, row: dict[str, Any]) -> bool:
    """Return whether a row's expiry_ms is too small to be a point in time."""
    return 0 < _number(where, row, "expiry_ms") < IN_SECONDS.start


def _number(where: str, row: dict[str, Any], name: str) -> int:
    cell = row.get(name) or 0
    if type(cell) is int and 0 <= cell < 10**19:
        return cell
    text = cell.text if isinstance(cell, Number) else str(cell)
    with suppress(ArithmeticError, ValueError):
        number = Decimal(text)
        if isinstance(cell, str) and number and int(number.as_tuple().exponent) > 0:
            raise DumpError(
                f"{where}: a spreadsheet has rounded {name} to {text}; open the original dump "
                "with that column as text, or empty the column"
            )
        if 0 <= number < 10**19:
            return int(number)
    raise DumpError(f"{where}: {name} must be a number of 0 or more, not {text!r:.40}; correct it")


def _is_edited(contents: Any, value: bytes) -> bool:
    if (found := decoded(value)) is not UNREADABLE:
        stored = for_json(found)
    else:
        from dynamo_ray.resolvers import Sibling

        from ..add_ons.shared import _shown

        shown = _shown(Sibling(value, 0))
        if not shown.type_name:
            return False
        stored = json.loads(json.dumps(shown.contents))
    if contents == stored:
        return False
    try:
        text = contents if isinstance(contents, str) else RowEncoder("").json(contents)
        # A spreadsheet writes a flag in capitals.
        return not _is_close(json.loads(text.lower() if text.isalpha() else text), stored)
    except ValueError, OverflowError:
        return True


def _is_close(seen: Any, stored: Any) -> bool:
    """Return whether two JSON values differ by no more than the rounding of a filter."""
    if seen == stored:
        return True
    if type(seen) is type(stored) is dict:
        return seen.keys() == stored.keys() and all(_is_close(seen[x], stored[x]) for x in seen)
    if type(seen) is type(stored) is list:
        return len(seen) == len(stored) and all(map(_is_close, seen, stored, strict=True))
    if not {type(seen), type(stored)} <= {int, float}:
        return False
    if type(stored) is int:  # jq rounds large integers
        return float(seen) == float(stored)
    # pandas keeps ten decimal places, or ten digits of a number that it writes with an exponent.
    return math.isclose(seen, stored, rel_tol=1e-9 if abs(stored) > 1e15 else 1e-14, abs_tol=1e-10)
