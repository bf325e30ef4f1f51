"""Converts a row of a file to the codec and column types of the table that `load` puts it in."""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from dynamo_ray.add_ons.rows.arrays import MISMATCH, tensor_parts, typed_array
from dynamo_ray.add_ons.rows.catalog import Format
from dynamo_ray.add_ons.rows.column_types import (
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


class RowConverter:
    """Gives rows the bytes that `write_dataset` would. Raises ValueError if one does not fit."""

    def __init__(self, table: Format) -> None:
        self._columns, self._is_json = table.columns, table.codec == "json"
        name: Any = table.codec
        self._encode = None if self._is_json else codec(name).encode
        self._encoder = RowEncoder("", allows_nan=True)

    def value(self, row: dict[str, Any]) -> bytes:
        missing, unknown = self._columns.keys() - row.keys(), row.keys() - self._columns.keys()
        if missing and unknown:
            raise ValueError(
                f"the row has the column {min(unknown)!r}, which the table lacks, and lacks"
                f" {min(missing)!r}; name the columns as the table does"
            )
        convert = json_cells if self._is_json else python_cells
        cells = {name: self._cell(name, row.get(name), convert) for name in self._columns | row}
        try:
            return self._encode(cells) if self._encode else RowEncoder("").json(cells).encode()
        except DynamoError as error:
            raise ValueError(str(error)) from None

    def with_keys(self, row: dict[str, Any], key: tuple[str, ...]) -> dict[str, Any]:
        """Return `row` with its `key` columns spelled as in the table's keys: 7 for 7.0."""
        return row | {name: self._cell(name, row[name], json_cells) for name in key if name in row}

    def _cell(self, name: str, given: Any, convert: Callable[..., list[Any]]) -> Any:
        kind = self._columns.get(name, ["null"])
        if given is None or _is_ready(kind[0], given):
            return given
        cell = json_row(self._encoder.json(given).encode())
        if kind[0] == "null":  # the table has no values in this column
            return given if self._is_json else None if cell == "" else cell
        if kind[0] == "object" and self._is_json and not isinstance(given, bytes):
            return given
        if kind[0] == "object" or any(map(_has_tensor, kind[1:])):
            raise ValueError(f"the column {name!r} holds Python objects; {USE_WRITE_DATASET}")
        try:
            cell = _parsed(kind, cell)
            if cell is None or _is_ready(kind[0], cell):
                return cell
            if kind[0] in TENSORS:
                return self._tensor(name, kind, cell)
            return _checked(convert(name, typed_array(kind, [cell], is_json=True))[0])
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


def _parsed(kind: ColumnType, cell: Any) -> Any:
    """Undo what CSV and pandas do to a cell."""
    cell = _from_text(kind, cell)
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
