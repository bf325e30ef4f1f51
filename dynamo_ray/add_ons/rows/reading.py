"""Converts stored rows to the Arrow tables that `read_dataset` returns."""

import dataclasses
import json
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from decimal import Decimal
from typing import Any

import pyarrow as pa

from dynamo_ray.add_ons.rows.arrays import MISMATCH, typed_array
from dynamo_ray.add_ons.rows.column_types import (
    BYTES,
    FLOATS,
    INTEGERS,
    NULL,
    TEXT,
    ColumnType,
    ColumnTypes,
    shown,
    with_doubles,
)
from dynamo_ray.add_ons.rows.encoding import RowEncoder, lookup
from dynamo_ray.add_ons.rows.inference import Found
from dynamo_ray.add_ons.rows.writing import python_cells
from dynamo_ray.errors import DynamoError, WrongTypeError

KEY_FIELD = rb"((?:[^:\\]|\\.)*):"


def json_row(data: bytes) -> Any:
    """Decode a row of JSON. A number with more digits than a float has becomes a Decimal."""
    try:
        return _DECODER.decode(data.decode())
    except ValueError as error:
        raise WrongTypeError(
            f"the value is not JSON ({error}); pass the codec that wrote it, or a longer prefix"
        ) from None


def _number(text: str) -> float | Decimal:
    number = float(text)
    usual = repr(number)
    is_kept = usual == text or Decimal(text) == Decimal(usual)
    return number if is_kept else Decimal(text)


_DECODER = json.JSONDecoder(parse_float=_number)


@dataclasses.dataclass(frozen=True)
class TableBuilder:
    """Builds Arrow tables from stored rows, and infers the column types that are not known."""

    key: tuple[str, ...]
    prefixes: tuple[bytes, ...]  # those with which the rows were written
    is_json: bool
    recorded: ColumnTypes
    given: ColumnTypes  # by the caller, in place of the recorded ones
    to_dict: Callable[[Any], Any] | None  # for the instances of a codec by type
    others: tuple[bytes, ...] = ()  # the prefixes of other tables, which overlap `prefixes`
    columns: ColumnTypes | None = None  # of the whole table, once its rows have been seen

    def owns(self, key: bytes, decoded: Callable[[], Any]) -> bool:
        """Return whether a stored row belongs to this table rather than to one of the `others`.

        Its table's prefix is what precedes its key columns in `key`, or else the longest one.
        """
        if not key.startswith(self.others):
            return True
        tables = [one for one in self.prefixes + self.others if key[:-1].startswith(one)]
        # Another table may have any codec and any columns.
        with suppress(DynamoError, ValueError, TypeError):
            row = self.to_dict(decoded()) if self.to_dict else decoded()
            if (prefix := key.removesuffix(RowEncoder("").key(row, self.key))) in tables:
                return prefix in self.prefixes
        return max(tables, key=len, default=key) in self.prefixes

    def found_in(self, keys: list[bytes], values: list[Any]) -> dict[str, Found]:
        """Return what one block of rows says about the type of each of its columns."""
        return {
            name: Found()
            if self.given.get(name, NULL) != NULL
            else Found.of(cells, self.recorded.get(name, NULL), self.is_json)
            for name, cells in self._cells(keys, values).items()
        }

    def columns_of(self, blocks: Iterable[dict[str, Found]]) -> ColumnTypes | None:
        """Return the column types that hold all these blocks, or None if there is no block."""
        found: dict[str, Found] = {}
        for block in blocks:
            for name, one in block.items():
                kind = self.recorded.get(name, NULL)
                found[name] = found.get(name, Found()).join(one, kind, self.is_json)
        if not found:
            return None
        is_class = self.to_dict is not None
        # A class may ignore columns, which then must not seem to be null.
        known = {
            n: t for n, t in (self.recorded | self.given).items() if n in found or not is_class
        }
        return known | {
            name: one.chosen(known.get(name, NULL), self.is_json, is_class)
            for name, one in found.items()
        }

    def table(self, keys: list[bytes], values: list[Any]) -> pa.Table:
        columns = self.columns or self.columns_of([self.found_in(keys, values)]) or {}
        cells, nulls = self._cells(keys, values), [None] * len(keys)
        return pa.table(
            {
                name: self._column(name, columns.get(name, NULL), keys, cells.get(name, nulls))
                for name in columns | cells
            }
        ).select(list(columns))

    def _cells(self, keys: list[bytes], values: list[Any]) -> dict[str, list[Any]]:
        rows = [self._row(key, value) for key, value in zip(keys, values, strict=True)]
        names = dict.fromkeys(name for row in rows for name in row)
        return {name: [row.get(name) for row in rows] for name in names}

    def _row(self, key: bytes, value: Any) -> dict[str, Any]:
        row = self.to_dict(value) if self.to_dict else value
        if not isinstance(row, dict) or set(map(type, row)) - {str}:
            raise WrongTypeError(
                f"the value of the key {key[:100]!r} is a {type(value).__name__}, not a row with"
                " named columns; pass a longer prefix, or omit key= to read keys and values"
            )
        if all(lookup(row, name) is not None for name in self.key):
            return row
        return self._key_cells(key) | row

    def _key_cells(self, key: bytes) -> dict[str, Any]:
        """Split a row's storage key into {column: value} for the columns that it was built from."""
        pattern = KEY_FIELD * (len(self.key) - 1) + b"(.*)"
        start = max(len(one) for one in self.prefixes if key.startswith(one))
        if not (found := re.fullmatch(pattern, key[start:], re.DOTALL)):
            raise WrongTypeError(
                f"neither the key {key[:100]!r} nor its value has all of {', '.join(self.key)};"
                " check key= and prefix="
            )
        *first, last = found.groups()
        parts = [*(re.sub(rb"\\([:\\])", rb"\1", one) for one in first), last]
        return {name: self._key_cell(name, one) for name, one in zip(self.key, parts, strict=True)}

    def _key_cell(self, name: str, part: bytes) -> Any:
        kind = self.given.get(name) or self.recorded.get(name, NULL)
        kind = kind[1] if kind[0] == "dictionary" else kind
        cell: bytes | str = part
        with suppress(*MISMATCH):
            if kind[0] not in BYTES:
                cell = part.decode()
                return python_cells(name, typed_array(kind, [_from_text(kind, cell)], True))[0]
        return cell

    def _column(
        self, name: str, kind: ColumnType, keys: list[bytes], values: list[Any]
    ) -> pa.Array:
        if name in self.given and self.is_json:
            values = [_from_text(kind, one) for one in values]
        try:
            return typed_array(kind, values, self.is_json)
        except MISMATCH:
            if name in self.given:  # the caller asked for narrow floats, so Arrow rounds them
                with suppress(*MISMATCH):
                    wide = typed_array(with_doubles(kind), values, self.is_json)
                    return wide.cast(typed_array(kind, [], self.is_json).type)
            for key, value in zip(keys, values, strict=True):
                try:
                    typed_array(kind, [value], self.is_json)
                except MISMATCH:
                    raise WrongTypeError(
                        f"the key {key[:100]!r} has {value!r:.100} in the column {name!r}, which"
                        f" does not fit {shown(kind)}; correct it, give another type in schema=, or"
                        " call read_dataset again if the row has changed since"
                    ) from None
            raise


def _from_text(kind: ColumnType, cell: Any) -> Any:
    """Parse text from a CSV cell or a key as a value of the column type `kind`."""
    if kind[0] == "dictionary":
        return _from_text(kind[1], cell)
    if type(cell) is Decimal and kind[0] == "double":  # such as 0.10000000000000001
        return float(cell) if Decimal(f"{float(cell):.17g}") == cell else cell
    if type(cell) is not str or kind[0] in (*TEXT, *BYTES, "object", "null"):
        return cell
    if kind[0] in (*INTEGERS, *FLOATS, "bool"):
        with suppress(ValueError):
            return _DECODER.decode(cell.lower() if kind[0] == "bool" else cell)
    return cell or None
