"""Converts rows of an input file to the key-value items that `load` writes.

Text and numbers are stored as written in the file. Typed values, such as Parquet dates, are stored
in their standard text form.
"""

from __future__ import annotations

import base64
import json
import math
import re
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from decimal import Decimal, InvalidOperation
from typing import Any
from unicodedata import is_normalized, normalize

from dynamo_ray.client.bulk_write import BulkInput, Item, Omitted, Refusal

from .exits import UsageError

DUMP_SCHEMA = "dynamo_ray.dump/1"
WHICH_ENCODING = "--encoding says what they are (cp1252 for most files of Windows and Excel)"
SET_ENCODING = "specify --encoding (cp1252 for most Windows and Excel files)"
LONE_SURROGATE = "half a character (an unpaired surrogate), probably from truncated text"
PANDAS = "in pandas, export one row per line with to_json(orient='records', lines=True)"

KEPT_BYTES = f"kept as they are: bytes that are not UTF-8; if they are text, {WHICH_ENCODING}"
NAMELESS = "cells in columns without a name are left out"
DECOMPOSED = "keys with accents spelled as on macOS (NFD); `get` needs this spelling, too"
NESTED = "keys that are objects or lists, as JSON"
KEY_SEPARATOR = b":"
ESCAPED_KEY = "keys in which a colon or backslash within a field got a backslash before it"
AS_BASE64 = "base64 in the JSON: binary values"
EXPIRED = "left out because they have expired"
NON_FINITE_NOTE = "null in the JSON: numbers that are NaN or infinite"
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
class SizeLimits:
    """The cluster's size limits for keys and values, and the `prefix` to prepend to each key."""

    key_bytes: int = 1024
    value_bytes: int = 1024 * 1024
    prefix: bytes = b""

    def problem(self, key: bytes, length: int) -> str:
        if not key:
            return "the key is empty"
        key_length = len(self.prefix + key)
        if key_length > self.key_bytes:
            return f"the key has {key_length:,} bytes; the limit is {self.key_bytes:,}"
        if length > self.value_bytes:
            return f"the value has {length:,} bytes; the limit is {self.value_bytes:,}"
        return ""


@dataclass(frozen=True, slots=True)
class Columns:
    """The input columns for key and value. If `value` is None, the whole row is stored as JSON.

    A column may be a path into nested fields, such as `user.id`.
    """

    key: str | None = None
    value: str | None = None
    is_dump: bool = False
    exact: bool = field(default=False, compare=False)  # whether the rows become exact keys
    more_keys: tuple[str, ...] = ()  # further columns of a key that has several
    partition: Mapping[str, Any] = field(default_factory=dict)  # values that all rows share

    @property
    def keys(self) -> tuple[str, ...]:
        return (self.key or "key", *self.more_keys)

    def of_dump(self, has_exact_keys: bool) -> Columns:
        """Return the columns for loading a file that `dump` wrote: by default "key" and "value".

        Raises UsageError if the file `has_exact_keys` but the user did not pass --exact.
        """
        if has_exact_keys and not self.exact:
            raise UsageError("this is a dump of exact keys; add --exact to the `load` command")
        is_usual = self.keys == ("key",) and self.value in (None, "value")
        return replace(self, key="key", value="value", is_dump=True) if is_usual else self

    def resolve(self, names: Sequence[str], has_paths: bool = False) -> Columns:
        """Return a copy whose key and value column names are spelled as in the header `names`.

        Names are matched ignoring case and surrounding spaces. Raises UsageError if the header has
        no match for a column, or several. A key that matches no name is split at its commas.
        """
        names = [*names, *(name for name in self.partition if name not in names)]
        keys: list[str] = []
        for wanted in self.keys:
            is_list = "," in wanted and not is_name(wanted, names)
            parts = wanted.split(",") if is_list else [wanted]
            keys += [_match_column(part, names, has_paths) for part in parts]
        value = self.value and _match_column(self.value, names, has_paths)
        return replace(self, key=keys[0], more_keys=tuple(keys[1:]), value=value)

    def check_unique(self, names: Sequence[str]) -> None:
        """Raise UsageError if rows are to be stored as JSON and the header repeats a name."""
        name, times = Counter(filter(None, names)).most_common(1)[0] if any(names) else ("", 1)
        if times > 1 and self.value is None:
            raise UsageError(
                f"{times} columns are called {name!r}, but storing each row as a JSON object needs "
                "unique column names; rename the columns, or store only one column with --value"
            )


class UnknownColumnError(UsageError):
    """Raised if an input has no column of the name that the user gave."""


def is_name(wanted: str, names: Sequence[str]) -> bool:
    """Return whether `wanted` is one of `names`, and so neither a path nor a list of fields."""
    return f"{wanted}_base64" in names or bool(_matches(wanted, names))


def _matches(wanted: str, names: Sequence[str]) -> list[str]:
    return [name for name in names if name == wanted] or [
        name for name in names if _folded(name) == _folded(wanted)
    ]


def _match_column(wanted: str, names: Sequence[str], has_paths: bool) -> str:
    if wanted not in names and f"{wanted}_base64" in names:
        return wanted
    found = _matches(wanted, names)
    for dot in re.finditer(r"\.", wanted) if has_paths else ():
        head, rest = wanted[: dot.start()], wanted[dot.start() :]
        found = found or [name + rest for name in _matches(head, names)]
    if len(found) == 1:
        return found[0]
    if found:
        raise UsageError(
            f"several columns match {wanted!r}: {', '.join(map(repr, found))}; "
            "rename them in the input file so that only one matches"
        )
    known = ", ".join(name for name in names if name.strip())
    why = f"there is no column {wanted!r}; the columns are {printable(known)}"
    if printable(known) != known:
        why += f". These names are not valid UTF-8; {SET_ENCODING}"
    raise UnknownColumnError(why)


def lookup(row: Any, path: str) -> Any:
    """Return a field of a row, or None. Dots lead into objects and lists, as in `a.0.b`."""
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


def printable(text: str) -> str:
    """Return `text` with undecodable bytes escaped as `\\xe4`, for use in a message."""
    return text.encode(errors="backslashreplace").decode().replace("\\udc", "\\x")


def _folded(name: str) -> str:
    return normalize("NFC", name).strip().casefold()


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
    """A cell that is declared to be JSON, so that a path may lead into it."""

    text: str
    value: Any
    is_nested: bool  # whether a row holds it as JSON, and not as a string


@dataclass(frozen=True, slots=True)
class Unreadable:
    """A placeholder for a value that cannot be read. A row that would store it is refused."""

    why: str


class Converter:
    """Converts input rows to key-value items, and counts the resulting warnings in `notes`."""

    def __init__(
        self,
        columns: Columns,
        bounds: SizeLimits,
        notes: Counter[str],
        undecodable: str = LONE_SURROGATE,
        keeps_bytes: bool = False,
    ) -> None:
        self.columns, self._bounds, self._notes = columns, bounds, notes
        self._undecodable, self._keeps_bytes = undecodable, keeps_bytes
        self._row_notes: set[str] = set()

    def item(self, where: str, row: dict[str, Any], text: bytes | None = None) -> BulkInput:
        """Convert an input row to the key-value Item that `load` should write.

        Returns a Refusal if the row is invalid, or Omitted if its value has already expired.
        `where` locates the row in error messages. `text` is the row's original JSON, if any.
        """
        columns = self.columns
        self._row_notes.clear()
        try:
            if columns.partition:
                row, text = self._with_partition(row, text)
            key = self._key(row)
            if columns.value:
                value = self._cell(row, columns.value)
            else:
                value = self._json(row).encode() if text is None else text
            expiry_ms = int(row.get("expiry_ms") or 0) if columns.is_dump else 0
        except UnicodeEncodeError:
            return Refusal(where, f"the row contains {self._undecodable}")
        except (ValueError, TypeError) as error:
            return Refusal(where, str(error))
        if problem := self._bounds.problem(key, len(value)):
            return Refusal(where, problem)
        if self._row_notes:
            self._notes.update(self._row_notes)
        if 0 < expiry_ms <= time.time_ns() // 1_000_000:
            self._notes[EXPIRED] += 1
            return Omitted(where)
        is_beside = columns.is_dump and bool(row.get("sibling"))
        return Item(self._bounds.prefix + key, value, is_beside, expiry_ms)

    def _with_partition(
        self, row: dict[str, Any], text: bytes | None
    ) -> tuple[dict[str, Any], bytes | None]:
        added = {name: one for name, one in self.columns.partition.items() if name not in row}
        if text is not None and added:
            text = b"%b, %b" % (text[:-1].rstrip(), self._json(added).encode()[1:]) if row else None
        return row | added, text

    def _key(self, row: dict[str, Any]) -> bytes:
        if not self.columns.more_keys:
            return self._cell(row, self.columns.key or "key", is_key=True)
        *first, last = (self._cell(row, column, is_key=True) for column in self.columns.keys)
        if not all([*first, last]):  # in CSV, that is how a missing value looks
            raise ValueError("a field of the key is empty")
        # Without the escapes, the fields a:b and c would give the same key as a and b:c.
        escaped = [re.sub(rb"[:\\]", rb"\\\g<0>", part) for part in first]
        if escaped != first:
            self._row_notes.add(ESCAPED_KEY)
        return KEY_SEPARATOR.join([*escaped, last])

    def _cell(self, row: dict[str, Any], column: str, is_key: bool = False) -> bytes:
        found = row[column] if column in row else lookup(row, column)
        if isinstance(found, str | JsonText):
            text = found if isinstance(found, str) else found.text
        elif isinstance(other := self._non_text_cell(row, column, found, is_key), bytes):
            return other
        else:
            text = other
        if is_key and not self.columns.is_dump and NESTED not in self._row_notes:
            if unusual := UNUSUAL_KEY.fullmatch(text):
                self._row_notes.add(list(UNUSUAL_KEYS)[(unusual.lastindex or 1) - 1])
            elif is_decomposed(text):
                self._row_notes.add(DECOMPOSED)
        try:
            return text.encode()
        except UnicodeEncodeError:
            if not self._keeps_bytes:
                raise
        self._row_notes.add(KEPT_BYTES)
        return text.encode(errors="surrogateescape")

    def _non_text_cell(
        self, row: dict[str, Any], column: str, found: Any, is_key: bool
    ) -> str | bytes:
        if found is None and (coded := row.get(f"{column}_base64")) is not None:
            if isinstance(coded, Unreadable):
                raise ValueError(coded.why)
            try:
                return base64.b64decode(coded, validate=True)
            except (ValueError, TypeError):
                raise ValueError(
                    f"the field {column}_base64 is not valid base64; correct it"
                ) from None
        if found is None or (is_key and found != found):  # pandas writes NaN for a missing value
            advice = "add one, or check --key and --value"
            raise ValueError(f"the row has no value in the column {column!r}; {advice}")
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
            self._row_notes.add(NESTED)
        return self._json(found) if isinstance(found, bool | int | list | dict) else _to_text(found)

    def _json(self, value: Any) -> str:
        try:
            return json.dumps(value, ensure_ascii=False, default=self._in_json, allow_nan=False)
        except (ValueError, TypeError):  # the value contains a Number, a JsonText, NaN or infinity
            return self._verbatim_json(value)

    def _verbatim_json(self, value: Any) -> str:
        if isinstance(value, Number):
            return value.text
        if isinstance(value, JsonText):
            return self._verbatim_json(value.value if value.is_nested else value.text)
        if isinstance(value, float) and not math.isfinite(value):
            self._row_notes.add(NON_FINITE_NOTE)
            return "null"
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
            self._row_notes.add(AS_BASE64)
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
