"""Finds one type for a column from its values, however they are divided into blocks."""

from collections import defaultdict
from functools import partial, reduce
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from dynamo_ray.actors.ray_data.object_column import object_column
from dynamo_ray.add_ons.rows.arrays import MISMATCH, typed_array
from dynamo_ray.add_ons.rows.column_types import (
    FLOATS,
    INTEGERS,
    LISTS,
    NULL,
    OBJECT,
    TENSORS,
    ColumnType,
    common,
    described,
    is_plain,
    with_doubles,
)
from dynamo_ray.codecs.objects import ModelFields

MAX_FIELDS = 1000  # beyond that, the keys are data, and a struct would hold little but nulls
LARGE_INT: ColumnType = ["int64", "beyond float64"]


class Found(NamedTuple):
    """The type of a column, as far as some of its values show it."""

    inferred: ColumnType = NULL
    fits: bool = True  # the recorded type
    fits_doubles: bool = True  # the recorded type, with its floats widened

    @classmethod
    def of(cls, values: list[Any], recorded: ColumnType, is_json: bool) -> Found:
        fits = _fits(recorded, values, is_json)
        kind = inferred(values, is_json or recorded != NULL)
        return cls(kind, fits, fits or _fits(with_doubles(recorded), values, is_json))

    def join(self, other: Found, recorded: ColumnType, is_json: bool) -> Found:
        kind = _joined(self.inferred, other.inferred, is_json or recorded != NULL)
        return Found(kind, self.fits and other.fits, self.fits_doubles and other.fits_doubles)

    def chosen(self, recorded: ColumnType, is_json: bool, is_class: bool) -> ColumnType:
        """Return the column's type: the recorded one, unless the values have outgrown it."""
        if self.fits_doubles:
            kind = recorded if self.fits else with_doubles(recorded)
            return _as_made(kind, self.inferred) if is_class else kind
        return _extended(recorded, self.inferred) if is_json else self.inferred


def inferred_array(values: list[Any], has_structs: bool = False) -> pa.Array:
    """Return `values` as an Arrow array of their inferred type, or else of Python objects.

    Structs are optional, because Ray gives each the fields of all others when it joins blocks.
    """
    inner = kind = inferred(values, adds_fields=False)
    while inner[0] == "list":
        inner = inner[1]
    is_uneven = kind[0] == "ragged_tensor" or (
        kind[0] == "tensor" and any(one is None for one in values)
    )
    if is_uneven or (inner[0] == "struct" and not has_structs):
        return object_column(values)
    return typed_array(kind, values, is_json=False)


def inferred(values: list[Any], adds_fields: bool) -> ColumnType:
    """Return a type that holds `values`. With `adds_fields`, dicts may differ in their keys."""
    groups: dict[type, list[Any]] = defaultdict(list)
    for one in values:
        groups[type(one)].append(one)
    try:
        kinds = [_of_one_class(group, adds_fields) for group in groups.values()]
    except MISMATCH:
        return OBJECT
    return reduce(partial(_joined, adds_fields=adds_fields), kinds, NULL)


def _of_one_class(values: list[Any], adds_fields: bool) -> ColumnType:
    kind = type(values[0])
    if kind is list:
        return _list(inferred([*chain.from_iterable(values)], adds_fields))
    if kind is dict or kind is ModelFields:
        names = dict.fromkeys(chain.from_iterable(values))
        is_even = adds_fields or all(len(one) == len(names) for one in values)
        if not is_even or len(names) > MAX_FIELDS or set(map(type, names)) - {str}:
            return OBJECT
        return _struct({n: inferred([one.get(n) for one in values], adds_fields) for n in names})
    if kind is np.ndarray:
        forms = {(one.dtype, one.shape) for one in values}
        if not all(dtype.kind in "biuf" and shape for dtype, shape in forms):
            return OBJECT
        tensors: list[ColumnType] = [
            ["tensor", described(pa.from_numpy_dtype(dtype)), [*shape]] for dtype, shape in forms
        ]
        return reduce(common, tensors)
    if issubclass(kind, dict | list | tuple | set):
        return OBJECT
    found = described(pa.array(values).type)
    if found == ["int64"] and not -(2**53) <= min(values) <= max(values) <= 2**53:
        return LARGE_INT
    return found if kind in (int, float, str) or _fits(found, values, False) else OBJECT


def _joined(one: ColumnType, other: ColumnType, adds_fields: bool) -> ColumnType:
    if one == other or NULL in (one, other):
        return other if one == NULL else one
    names = {one[0], other[0]}
    if names == {"list"}:
        return _list(_joined(one[1], other[1], adds_fields))
    if names == {"struct"}:
        left, right = one[1], other[1]
        if not adds_fields and left.keys() != right.keys():
            return OBJECT
        return _struct(
            {n: _joined(left.get(n, NULL), right.get(n, NULL), adds_fields) for n in left | right}
        )
    if LARGE_INT in (one, other):
        return LARGE_INT if names == {"int64"} else OBJECT
    if names == {"timestamp"} and one[2] and other[2] and one[2] != other[2]:
        one, other = [*one[:2], "UTC"], [*other[:2], "UTC"]
    try:
        return ["double"] if names <= {*FLOATS} else common(one, other)
    except ValueError:
        return OBJECT


def _list(item: ColumnType) -> ColumnType:
    return OBJECT if item[0] in ("object", *TENSORS) else ["list", item]


def _struct(fields: dict[str, ColumnType]) -> ColumnType:
    has_objects = any(one[0] in ("object", *TENSORS) for one in fields.values())
    return OBJECT if has_objects or len(fields) > MAX_FIELDS else ["struct", fields]


def _fits(kind: ColumnType, values: list[Any], is_json: bool) -> bool:
    try:
        typed_array(kind, values, is_json)
    except MISMATCH:
        return False
    return True


def _extended(recorded: ColumnType, found: ColumnType) -> ColumnType:
    """Return the type `found` in JSON, with the `recorded` parts that JSON cannot tell."""
    if recorded[0] == found[0] == "struct":
        old, new = recorded[1], found[1]
        return ["struct", {n: _extended(old.get(n, NULL), new.get(n, NULL)) for n in old | new}]
    if found[0] == "list" and (recorded[0] in LISTS):
        return ["list", _extended(recorded[1], found[1])]
    return found if found != NULL and is_plain(with_doubles(recorded)) else with_doubles(recorded)


def _as_made(recorded: ColumnType, found: ColumnType) -> ColumnType:
    """Return `recorded` without the fields that a class dropped, and with the integers it made."""
    if recorded[0] == found[0] == "struct":
        return [
            "struct",
            {n: _as_made(one, found[1][n]) for n, one in recorded[1].items() if n in found[1]},
        ]
    if {recorded[0], found[0]} <= {*LISTS, *TENSORS}:
        is_array = found[0] in TENSORS and found[1] != recorded[1]  # which has its own dtype
        return found if is_array else [recorded[0], _as_made(recorded[1], found[1]), *recorded[2:]]
    return found if found[0] in INTEGERS and recorded[0] in (*FLOATS, "decimal") else recorded
