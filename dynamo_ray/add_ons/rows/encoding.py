"""Encodes a table row as a key and a JSON object.

Text and numbers keep their exact input form. Other types, such as dates, become standard text.
"""

import base64
import json
import math
import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal, InvalidOperation
from typing import Any
from unicodedata import is_normalized

PANDAS = "in pandas, export one row per line with to_json(orient='records', lines=True)"

DECOMPOSED = "keys with accents spelled as on macOS (NFD); `get` needs this spelling, too"
NESTED = "keys that are objects or lists, as JSON"
KEY_SEPARATOR = b":"
ESCAPED_KEY = "keys in which a colon or backslash within a field got a backslash before it"
AS_BASE64 = "base64 in the JSON: binary values"
NON_FINITE = (
    "the row has NaN or infinity, which JSON cannot hold; replace them with null, or write the"
    ' table with write_dataset and codec="objects"'
)
PADDED = "keys that begin or end with a space or the like; `get` needs it, too"
BLANK = "[ \t\r\n\v\f\0\xa0\u2007\u202f\u3000\u200b\u2060\ufeff]"  # also zero-width
# Keys that are stored unchanged but reported in a note, because they may not be what was meant.
UNUSUAL_KEYS = {
    PADDED: rf"{BLANK}[\s\S]*|[\s\S]*{BLANK}",
    "keys such as 4.00638E+12, from which a spreadsheet cut off digits": r"-?\d\.\d+E\+\d+",
    "keys such as 7.0, as pandas writes whole numbers beside empty cells": r"-?\d+\.0",
    'keys such as ="0042", which only a spreadsheet takes for text': r'="[^"]*"',
}
UNUSUAL_KEY = re.compile("|".join(f"({pattern})" for pattern in UNUSUAL_KEYS.values()))


@dataclass(frozen=True, slots=True)
class Number:
    """A JSON number kept as its original text, such as `1.50`, which a float would reformat."""

    text: str

    def usual(self) -> str:
        """Return the number as Python prints it (1.5 for 1.50), unless that loses precision."""
        usual = repr(float(self.text))
        with suppress(InvalidOperation):
            return usual if Decimal(self.text) == Decimal(usual) else self.text
        return self.text


@dataclass(frozen=True, slots=True)
class JsonText:
    """A cell of a JSON column: its text, and its parsed value for looking up nested fields."""

    text: str
    value: Any
    is_nested: bool  # whether a row holds it as JSON, and not as a string


@dataclass(frozen=True, slots=True)
class Unreadable:
    """A placeholder for an invalid input cell. Encoding it fails, with `why` as the reason."""

    why: str


class Decoder(json.JSONDecoder):
    """A JSON decoder that keeps numbers as written, and flags duplicate fields and NaN/Infinity."""

    def __init__(self, keeps_numbers: bool = True) -> None:
        super().__init__(
            object_pairs_hook=self._object,
            parse_float=self._number if keeps_numbers else None,
            parse_constant=self._constant,
        )
        self.repeated: Unreadable | None = None
        self.has_no_number = False

    def raw_decode(self, s: str, idx: int = 0) -> tuple[Any, int]:
        self.repeated, self.has_no_number = None, False  # `decode` calls this method, too
        return super().raw_decode(s, idx)

    def _object(self, pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        found = dict(pairs)
        if len(found) < len(pairs):
            for name, times in Counter(name for name, _ in pairs).items():
                if times > 1:
                    why = f"the row has several fields named {name!r}; field names must be unique"
                    self.repeated = found[name] = Unreadable(why)
        return found

    def _number(self, text: str) -> float | Number:
        found = float(text)
        return found if repr(found) == text else Number(text)

    def _constant(self, name: str) -> float:
        self.has_no_number = True
        return float(name)


def lookup(row: Any, path: str) -> Any:
    """Return a row's field at `path`, or None. A path such as `a.0.b` selects a nested field."""
    if isinstance(row, JsonText):
        row = row.value
    if isinstance(row, list):  # a Parquet map is a list of pairs
        is_map = all(isinstance(one, tuple) for one in row)
        row = {str(name): one for name, one in (row if is_map else enumerate(row))}
    if not isinstance(row, dict):
        return row if isinstance(row, Unreadable) else None
    if path in row or "." not in path:
        return row.get(path)
    inner = (lookup(row[n], path[len(n) + 1 :]) for n in row if path.startswith(f"{n}."))
    return next((one for one in inner if one is not None), None)


@dataclass(slots=True)
class RowEncoder:
    """Encodes keys, cells and rows, and collects warnings. Raises ValueError for an invalid row."""

    if_missing: str  # the advice for a row that lacks a value
    allows_nan: bool = False  # and infinity, as Python's `json` writes them
    notes: set[str] = field(default_factory=set)

    def key(self, row: dict[str, Any], columns: Sequence[str]) -> bytes:
        """Return a row's key: the values of its `columns`, joined by colons."""
        if len(columns) == 1:
            return self.cell(row, columns[0], is_key=True)
        *first, last = (self.cell(row, column, is_key=True) for column in columns)
        if not all([*first, last]):  # in CSV, that is how a missing value looks
            raise ValueError("a field of the key is empty")
        # Without the escapes, the fields a:b and c would give the same key as a and b:c.
        escaped = [re.sub(rb"[:\\]", rb"\\\g<0>", part) for part in first]
        if escaped != first:
            self.notes.add(ESCAPED_KEY)
        return KEY_SEPARATOR.join([*escaped, last])

    def cell(self, row: dict[str, Any], column: str, is_key: bool = False) -> bytes:
        found = row[column] if column in row else lookup(row, column)
        if found == "" and row.get(f"{column}_base64"):  # CSV has no other way to omit a value
            found = None
        if isinstance(found, str | JsonText):
            text = found if isinstance(found, str) else found.text
        elif isinstance(other := self._non_text_cell(row, column, found, is_key), bytes):
            return other
        else:
            text = other
        if is_key and NESTED not in self.notes:
            if unusual := UNUSUAL_KEY.fullmatch(text):
                self.notes.add(list(UNUSUAL_KEYS)[(unusual.lastindex or 1) - 1])
            elif is_decomposed(text):
                self.notes.add(DECOMPOSED)
        return text.encode()

    def _non_text_cell(
        self, row: dict[str, Any], column: str, found: Any, is_key: bool
    ) -> str | bytes:
        if found is None and (coded := row.get(f"{column}_base64")) is not None:
            if isinstance(coded, Unreadable):
                raise ValueError(coded.why)
            try:
                return base64.b64decode(coded, validate=True)
            except ValueError, TypeError:
                raise ValueError(
                    f"the field {column}_base64 is not valid base64; correct it"
                ) from None
        if found is None or (is_key and found != found):  # pandas writes NaN for a missing value
            raise ValueError(f"the row has no value in the column {column!r}; {self.if_missing}")
        if isinstance(found, bytes):
            return found
        if is_key and _is_whole_column(found):
            raise ValueError(
                f"the key field {column!r} holds a whole table column instead of one key; {PANDAS}"
            )
        if isinstance(found, Number):
            return found.usual() if is_key else found.text
        if isinstance(found, float):
            return json.dumps(found)
        if is_key and isinstance(found, list | dict):
            self.notes.add(NESTED)
        return self.json(found) if isinstance(found, bool | int | list | dict) else _to_text(found)

    def json(self, value: Any) -> str:
        try:
            return json.dumps(value, ensure_ascii=False, default=self._in_json, allow_nan=False)
        except ValueError, TypeError:  # the value contains a Number, a JsonText, NaN or infinity
            return self._verbatim_json(value)

    def _verbatim_json(self, value: Any) -> str:
        if isinstance(value, Number):
            return value.text
        if isinstance(value, JsonText):
            return self._verbatim_json(value.value if value.is_nested else value.text)
        if isinstance(value, float) and not (self.allows_nan or math.isfinite(value)):
            raise ValueError(NON_FINITE)
        if isinstance(value, dict):
            fields = (
                f"{json.dumps(k, ensure_ascii=False)}: {self._verbatim_json(v)}"
                for k, v in value.items()
            )
            return f"{{{', '.join(fields)}}}"
        if isinstance(value, list | tuple):
            return f"[{', '.join(map(self._verbatim_json, value))}]"
        return json.dumps(value, ensure_ascii=False, default=self._in_json)

    def _in_json(self, value: Any) -> str:
        if isinstance(value, bytes):
            self.notes.add(AS_BASE64)
            return base64.b64encode(value).decode()
        return _to_text(value)


def is_decomposed(text: str) -> bool:
    """Return whether `text` differs from its Unicode NFC form, as macOS file names can."""
    return not text.isascii() and not is_normalized("NFC", text)


def _is_whole_column(found: Any) -> bool:
    # By default, pandas' `to_json` writes each column as {"0": …, "1": …}.
    return isinstance(found, dict) and list(found) == [str(i) for i in range(len(found))] != []


def _to_text(value: Any) -> str:
    if isinstance(value, Unreadable):
        raise ValueError(value.why)
    if isinstance(value, Number | JsonText):
        raise TypeError(
            "internal error: json.dumps cannot keep the original digits of "
            f"{value.text}; use _verbatim_json instead"
        )
    if isinstance(value, Decimal):
        return format(value, "f")  # str would write 0E-8 for a zero with eight places
    return str(value)
