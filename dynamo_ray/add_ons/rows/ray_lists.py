"""Restores the lists that Ray Data has turned into numpy arrays, as `map_batches` does."""

from contextlib import suppress
from typing import Any

import numpy as np
import pyarrow as pa

from dynamo_ray.add_ons.rows.column_types import BYTES, NULL, OBJECT, TEXT, described, is_vector
from dynamo_ray.add_ons.rows.inference import inferred_array
from dynamo_ray.add_ons.rows.instances import listed
from dynamo_ray.add_ons.rows.writing import vectors


def with_lists(table: pa.Table, is_json: bool) -> pa.Table:
    """Return `table` with lists in place of the arrays that its codec cannot store."""
    for at, field in enumerate(table.schema):
        with suppress(ValueError, RecursionError):  # such a column is refused later, with its name
            kind = described(field.type)
            if kind == OBJECT:
                cells = table.column(at).to_pylist()
                if any(_has_array(one, is_json) for one in cells):
                    column = inferred_array([*map(listed, cells)], has_structs=True)
                    table = table.set_column(at, field.name, column)
            elif is_vector(kind) and kind[1][0] in (*TEXT, *BYTES, *NULL):
                table = table.set_column(at, field.name, vectors(table.column(at).combine_chunks()))
    return table


def _has_array(cell: Any, of_any_dtype: bool) -> bool:
    if type(cell) is np.ndarray:
        return of_any_dtype or cell.dtype.kind == "O"
    parts = cell.values() if type(cell) is dict else cell if type(cell) is list else ()
    return any(_has_array(one, of_any_dtype) for one in parts)
