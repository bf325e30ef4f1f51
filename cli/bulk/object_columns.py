"""The typed columns that show the fields of stored objects in a Parquet dump.

They are for other tools. `load` takes each value from its bytes, and only checks that these columns
were not edited.
"""

import shutil
import tempfile
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from ..escaping import json_text
from ..keys.object_text import MAGIC, UNREADABLE, decoded, for_json, object_json
from .dump_rows import FIELDS

CONTENTS = "contents"
MAX_FIELDS = 1000  # beyond that, the names are data, and the columns would hold little but nulls
MAX_DEPTH = 8  # readers refuse a file whose types are nested too deeply
JSON = pa.json_()  # for a column whose cells have no common type
NO_TYPE = (pa.ArrowException, ValueError, TypeError, ArithmeticError)
_TYPED = frozenset({type(None), bool, int, float, str, bytes, date, timedelta, Decimal})


class ObjectColumns:
    """Finds the columns for all values that are passed to `note`, and adds them to their dump."""

    def __init__(self) -> None:
        self._types: dict[str, pa.DataType] = {}
        self._is_too_wide = False

    def note(self, values: Iterable[bytes]) -> None:
        if self._is_too_wide:
            return
        columns: dict[str, list[Any]] = {}
        for value in values:
            for name, cell in cells_of(value).items() if value.startswith(MAGIC) else ():
                columns.setdefault(name, []).append(cell)
        self._is_too_wide = len(self._types.keys() | columns.keys()) > MAX_FIELDS
        for name, cells in columns.items():
            try:
                if (known := self._types.get(name, pa.null())) != JSON:
                    self._types[name] = _common(known, _type_of([*map(_typed, cells)]))
            except NO_TYPE:
                self._types[name] = JSON

    def add_to(self, path: Path, writer_for: Callable[[pa.Schema], pq.ParquetWriter]) -> None:
        """Write the finished dump at `path` again, with the columns, if there are any."""
        if not self._types:
            return
        if self._is_too_wide:
            self._types = {CONTENTS: JSON}
        with tempfile.TemporaryFile(dir=path.parent) as copy:
            with path.open("rb") as file:
                shutil.copyfileobj(file, copy)
            plain = pq.ParquetFile(copy)
            while not self._write(plain, writer_for):
                pass

    def _write(
        self, plain: pq.ParquetFile, writer_for: Callable[[pa.Schema], pq.ParquetWriter]
    ) -> bool:
        """Return False if a column has turned out to need JSON, as 2**60 does beside a float."""
        schema = pa.schema([*plain.schema_arrow, *self._types.items()], plain.schema_arrow.metadata)
        with writer_for(schema) as writer:
            for group in range(plain.num_row_groups):
                table = plain.read_row_group(group)
                values, added = table["value"].to_pylist(), []
                if self._is_too_wide:
                    added.append(pa.array([object_json(one) or None for one in values], JSON))
                else:
                    rows = [*map(cells_of, values)]
                    for name, kind in self._types.items():
                        try:
                            added.append(_array([row.get(name) for row in rows], kind))
                        except NO_TYPE:
                            if kind == JSON:
                                raise
                            self._types[name] = JSON
                            return False
                writer.write_table(pa.table([*table.columns, *added], schema=schema))
        return True


def cells_of(value: bytes) -> dict[str, Any]:
    """Return a stored object's cells by column, or {} for any other value."""
    if (found := decoded(value)) is UNREADABLE:
        return {}
    if not isinstance(found, dict):
        return {CONTENTS: found}
    return {_column_of(name): cell for name, cell in found.items()}


def _column_of(field: str) -> str:
    is_taken = field.strip().lower() in FIELDS or field.startswith((f"{CONTENTS}.", "__index_"))
    return f"{CONTENTS}.{field}" if is_taken else field


def edited_column(value: bytes, row: dict[str, Any]) -> str:
    """Return the name of a cell in a dump's `row` that differs from the object `value`, or ""."""
    cells = cells_of(value)
    if cells and CONTENTS not in cells and row.get(CONTENTS) is not None:
        cells = {CONTENTS: decoded(value)}
    return next((n for n, cell in cells.items() if n in row and not _shows(row[n], cell)), "")


def _shows(seen: Any, cell: Any) -> bool:
    if isinstance(seen, str) and seen == _json(cell):
        return True
    return _is_same(seen, _typed(cell)) or (seen is None and _json(cell) is None)


def _is_same(seen: Any, cell: Any) -> bool:
    if seen == cell:
        return True
    if isinstance(seen, dict) and isinstance(cell, dict):
        return all(_is_same(seen.get(name), cell.get(name)) for name in seen | cell)
    if isinstance(seen, list) and isinstance(cell, list):
        return len(seen) == len(cell) and all(map(_is_same, seen, cell, strict=True))
    # pandas saves NaN as null, and integers beside a null as floats.
    if cell != cell:
        return seen is None or seen != seen
    return type(seen) is float and type(cell) is int and abs(cell) < 2**64 and seen == float(cell)


def _array(cells: list[Any], kind: pa.DataType) -> pa.Array:
    return pa.array([*map(_json if kind == JSON else _typed, cells)], kind)


def _json(cell: Any) -> str | None:
    with suppress(ValueError):  # as in `object_json`
        return None if cell is None else json_text(for_json(cell)).encode().decode()
    return None


def _typed(cell: Any) -> Any:
    """Return a cell with its times in UTC, and with text in place of what Parquet lacks."""
    kind = type(cell)
    if kind in _TYPED:
        return cell if kind is not Decimal or cell.is_finite() else str(cell)
    if kind is list:
        return cell if {*map(type, cell)} <= {int, float, str} else [*map(_typed, cell)]
    if kind is dict:
        return {name: _typed(one) for name, one in cell.items()}
    if kind in (datetime, time) and cell.tzinfo is None:
        return cell
    with suppress(OverflowError):
        if kind is datetime:
            return cell.astimezone(UTC)
    return for_json(cell)


def _type_of(cells: list[Any], depth: int = 0) -> pa.DataType:
    """Return a type that holds `cells` as they are. Arrow's own guess would convert some."""
    cells = [one for one in cells if one is not None]
    kinds = {*map(type, cells)}
    has_mixed_zones = kinds == {datetime} and len({one.tzinfo for one in cells}) > 1
    if (len(kinds) > 1 and kinds != {int, float}) or has_mixed_zones or depth > MAX_DEPTH:
        raise TypeError("no common type")
    if kinds == {list}:
        return pa.list_(_type_of([*chain.from_iterable(cells)], depth + 1))
    if kinds == {dict}:
        names = dict.fromkeys(chain.from_iterable(cells))
        if not 0 < len(names) <= MAX_FIELDS:
            raise TypeError("no struct")
        return pa.struct({n: _type_of([one.get(n) for one in cells], depth + 1) for n in names})
    return pa.array(cells).type


def _common(one: pa.DataType, other: pa.DataType) -> pa.DataType:
    if one == other or pa.null() in (one, other):
        return other if one == pa.null() else one
    if pa.types.is_list(one) and pa.types.is_list(other):
        return pa.list_(_common(one.value_type, other.value_type))
    if pa.types.is_struct(one) and pa.types.is_struct(other):
        fields = {field.name: field.type for field in one}
        fields |= {x.name: _common(fields.get(x.name, pa.null()), x.type) for x in other}
        if len(fields) <= MAX_FIELDS:
            return pa.struct(fields)
    elif {one, other} == {pa.int64(), pa.float64()} or all(map(pa.types.is_decimal, (one, other))):
        schemas = [pa.schema({"": kind}) for kind in (one, other)]
        return pa.unify_schemas(schemas, promote_options="permissive").field(0).type
    raise TypeError("no common type")
