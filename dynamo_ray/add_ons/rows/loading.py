"""Converts a row of a file to the codec and column types of the table that `load` puts it in."""

import base64
import math
import re
from contextlib import suppress
from datetime import date, datetime
from typing import Any

import numpy as np

from dynamo_ray.add_ons.rows import times
from dynamo_ray.add_ons.rows.arrays import MISMATCH, tensor_parts, time_count, typed_array
from dynamo_ray.add_ons.rows.catalog import Format
from dynamo_ray.add_ons.rows.column_types import (
    BYTES,
    FLOATS,
    INTEGERS,
    LISTS,
    TENSORS,
    TEXT,
    ColumnType,
    is_vector,
    shown,
)
from dynamo_ray.add_ons.rows.encoding import RowEncoder, Unreadable
from dynamo_ray.add_ons.rows.reading import _from_text, json_row
from dynamo_ray.add_ons.rows.writing import json_cells, python_cells
from dynamo_ray.codecs import codec
from dynamo_ray.errors import DynamoError, WrongTypeError

USE_WRITE_DATASET = "write the rows with write_dataset"
_NESTED = (*LISTS, *TENSORS, "struct", "map")
_PLAIN = frozenset({type(None), bool, int, float, str, bytes})
_LOOSE_NUMBER = re.compile(r"(?:\+|(-))?(?=\.?\d)(\d*)(?:(\.\d+)|\.)?([eE][+-]?\d+)?")
_SHORT_LIST = 100  # Arrow is faster for a longer one


class _AmbiguousError(ValueError):
    """Raised for text in a binary column, which could be base64, hex or the bytes themselves."""


class RowConverter:
    """Gives rows the bytes that `write_dataset` would. Raises ValueError if one does not fit."""

    def __init__(self, table: Format) -> None:
        self._columns, self._is_json = table.columns, table.codec == "json"
        name: Any = table.codec
        self._encode = None if self._is_json else codec(name).encode
        self._coded = {f"{x}_base64": x for x, kind in table.columns.items() if kind[0] in BYTES}

    def value(self, row: dict[str, Any], is_json: bool) -> bytes:
        """Return the bytes of a row. `is_json` says whether it was read from JSON."""
        if coded := (self._coded.keys() & row.keys()) - self._columns.keys():
            row = dict(row)
            for name in coded:
                if (text := row.pop(name)) and row.get(self._coded[name]):
                    raise ValueError(f"the row has both {self._coded[name]} and {name}; remove one")
                row[self._coded[name]] = {"base64": text} if text else row.get(self._coded[name])
        missing, unknown = self._columns.keys() - row.keys(), row.keys() - self._columns.keys()
        if missing and unknown:
            raise ValueError(
                f"the row has the column {min(unknown)!r}, which the table lacks, and lacks"
                f" {min(missing)!r}; name the columns as the table does"
            )
        has_base64 = is_json and self._is_json  # the row has the table's own form
        cells = {
            name: self._cell(name, row.get(name), self._is_json, has_base64)
            for name in self._columns | row
        }
        try:
            return self._encode(cells) if self._encode else RowEncoder("").json(cells).encode()
        except DynamoError as error:
            raise ValueError(str(error)) from None

    def with_keys(self, row: dict[str, Any], key: tuple[str, ...]) -> dict[str, Any]:
        """Return `row` with its `key` columns spelled as in the table's keys: 7 for 7.0."""
        return row | {name: self._key_cell(name, row[name]) for name in key if name in row}

    def _key_cell(self, name: str, given: Any) -> Any:
        if name in self._coded and name not in self._columns:
            name, given = self._coded[name], {"base64": given}
        return self._cell(name, given, True, True)

    def _cell(self, name: str, given: Any, as_json: bool, has_base64: bool) -> Any:
        kind = self._columns.get(name, ["null"])
        if given is None or _is_ready(kind[0], given):
            return given
        cell = _plain(given)
        if kind[0] == "null":  # the table has no values in this column
            return given if self._is_json else None if cell == "" else cell
        if kind[0] == "object" and self._is_json and not _has_bytes(cell):
            return given
        if kind[0] == "object" or any(map(_has_tensor, kind[1:])):
            raise ValueError(f"the column {name!r} holds Python objects; {USE_WRITE_DATASET}")
        try:
            cell = _with_bytes(kind, _parsed(kind, cell), has_base64)
            if (quick := _quickly(kind, cell, as_json)) is not NotImplemented:
                return quick
            if kind[0] in TENSORS:
                return self._tensor(name, kind, cell)
            convert = json_cells if as_json else python_cells
            return _checked(convert(name, typed_array(kind, [cell], is_json=True))[0])
        except _AmbiguousError:
            raise ValueError(
                f"the table's column {name!r} holds bytes, but the row has text; load Parquet, or"
                f' give base64 in a column {name}_base64, or in JSON as {{"base64": "…"}}'
            ) from None
        except MISMATCH:
            raise ValueError(
                f"{given!r:.60} does not fit the table's column {name!r} of type {shown(kind)};"
                f" correct it, or {USE_WRITE_DATASET}, which can change the type"
            ) from None

    def _tensor(self, name: str, kind: ColumnType, cell: Any) -> Any:
        # Not with Ray's tensor types, whose import would let a Parquet file run code.
        parts = tensor_parts(cell, kind[2])
        flat = typed_array(kind[1], parts["data"], is_json=True)
        if self._is_json:
            data = json_cells(name, flat)
            is_ragged = kind[0] == "ragged_tensor" and not is_vector(kind)
            return parts | {"data": data} if is_ragged else data
        if flat.null_count:
            raise ValueError("the tensor contains a null")
        return flat.to_numpy(zero_copy_only=False).reshape(parts["shape"])


def _is_ready(name: str, cell: Any) -> bool:
    """Return whether a cell needs no conversion to the type `name`, which saves a call of Arrow."""
    kind = type(cell)
    if kind is int:
        return cell in INTEGERS.get(name, ())
    return name in TEXT if kind is str else (kind, name) in ((float, "double"), (bool, "bool"))


def _quickly(kind: ColumnType, cell: Any, as_json: bool) -> Any:
    """Convert a common cell as Arrow would, whose calls are slow, or return NotImplemented."""
    name = kind[0]
    if cell is None or _is_ready(name, cell):
        return cell
    if name in ("list", "large_list") and type(cell) is list and len(cell) <= _SHORT_LIST:
        items = [_quickly(kind[1], one, as_json) for one in cell]
        return NotImplemented if NotImplemented in items else items
    if name == "float" and type(cell) is float and abs(cell) < 1e38:
        exact, shortest = float(narrow := np.float32(cell)), float(str(narrow))
        if cell in (exact, shortest):
            return shortest if as_json else exact
    if name == "date32" and type(cell) is str:
        day = date.fromisoformat(cell)
        return day.isoformat() if as_json else day
    if name == "timestamp" and type(cell) is str:
        ns = time_count(kind, cell, is_json=True) * times.NANOSECONDS[kind[1]]
        zone = times.zone_named(kind[2]) if kind[2] else None
        if abs(ns) < 2**63 and not ns % 1000 and (zone or not kind[2]):
            if as_json:
                return times.timestamp_text(ns, zone)
            moment: Any = times.parsed(cell, datetime)[0]
            return moment.astimezone(zone) if zone else moment
    return NotImplemented


def _plain(given: Any) -> Any:
    """Return a cell as `json_row` would read it, except that bytes stay bytes."""
    if type(given) in _PLAIN:
        return given
    if isinstance(given, list | tuple):
        return [*map(_plain, given)]
    if isinstance(given, dict):
        return {name: _plain(one) for name, one in given.items()}
    return json_row(RowEncoder("", allows_nan=True).json(given).encode())


def _has_bytes(cell: Any) -> bool:
    if isinstance(cell, list | dict):
        return any(map(_has_bytes, cell.values() if isinstance(cell, dict) else cell))
    return type(cell) is bytes


def _with_bytes(kind: ColumnType, cell: Any, has_base64: bool) -> Any:
    """Return `cell` with bytes where its type has bytes, and with text where it has text."""
    name = kind[0]
    if name in TEXT and type(cell) is bytes:
        return cell.decode()
    if name in BYTES and type(cell) is dict and cell.keys() == {"base64"}:
        return base64.b64decode(cell["base64"], validate=True)
    if name in BYTES and type(cell) is str and cell and not has_base64:
        raise _AmbiguousError
    if name == "dictionary":
        return _with_bytes(kind[1], cell, has_base64)
    if name in LISTS and type(cell) is list and kind[1][0] not in (*FLOATS, *INTEGERS):
        return [_with_bytes(kind[1], one, has_base64) for one in cell]
    if name == "struct" and type(cell) is dict:
        return {x: _with_bytes(kind[1].get(x, ["null"]), cell[x], has_base64) for x in cell}
    if name == "map" and type(cell) in (list, dict):
        pairs = cell.items() if type(cell) is dict else cell
        if all(type(pair) in (list, tuple) for pair in pairs):
            return [
                [_with_bytes(*one, has_base64) for one in zip(kind[1:3], pair, strict=True)]
                for pair in pairs
            ]
    return cell


def _parsed(kind: ColumnType, cell: Any) -> Any:
    """Undo what CSV and pandas do to a cell."""
    is_number = kind[0] in INTEGERS or kind[0] in FLOATS
    if is_number and type(cell) is str and (found := _LOOSE_NUMBER.fullmatch(cell)):
        sign, whole, *rest = found.groups("")
        cell = "".join([sign, whole or "0", *rest])  # JSON allows none of +1, .5 and 5.
    cell = _from_text(kind, cell)
    if kind[0] == "bool" and type(cell) is int and cell in (0, 1):
        return bool(cell)
    with suppress(ValueError, WrongTypeError):
        if type(cell) is str and kind[0] in _NESTED:
            return json_row(cell.encode())
        if type(cell) is str and kind[0] in FLOATS and cell.lstrip("+-").isalpha():
            return float(cell)  # inf or nan
    if type(cell) is float and kind[0] in INTEGERS:  # pandas holds 3 as 3.0 beside a gap
        return None if math.isnan(cell) else int(cell) if _is_whole(cell) else cell
    return cell


def _is_whole(number: float) -> bool:
    return number.is_integer() and abs(number) < 2**53


def _checked(cell: Any) -> Any:
    if isinstance(cell, Unreadable):
        raise ValueError(cell.why)
    return cell


def _has_tensor(part: Any) -> bool:
    if isinstance(part, dict):
        return any(map(_has_tensor, part.values()))
    is_type = isinstance(part, list) and bool(part)
    return is_type and (part[0] in TENSORS or any(map(_has_tensor, part[1:])))
