"""Builds Arrow arrays of a given type from Python values, without loss of information.

pyarrow's own conversion would round numbers, drop fields and time zones, and accept str as bytes.
"""

import base64
import math
from collections import deque
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import accumulate, chain
from pathlib import PurePath
from typing import Any
from uuid import UUID

import numpy as np
import pyarrow as pa

from dynamo_ray.actors.ray_data.object_column import object_column, ragged_tensor_type, tensor_type
from dynamo_ray.add_ons.rows import times
from dynamo_ray.add_ons.rows.column_types import (
    BYTES,
    FLOATS,
    INTEGERS,
    LISTS,
    TENSORS,
    TEXT,
    ColumnType,
)
from dynamo_ray.codecs.objects import DICTS

# What `typed_array` raises for a value that does not fit the type.
MISMATCH = (ValueError, TypeError, ArithmeticError, pa.ArrowNotImplementedError)
TIMES = {"timestamp": datetime, "time": time, "duration": timedelta}


def typed_array(kind: ColumnType, values: list[Any], is_json: bool) -> pa.Array:
    """Convert `values` to an Arrow array of type `kind`.

    `is_json` means that `values` came from JSON, so dates and bytes must be parsed from strings.
    """
    name = kind[0]
    if name == "object":
        return object_column(values)
    if name == "dictionary":
        return typed_array(kind[1], values, is_json).dictionary_encode()
    if name == "struct":
        return _structs(kind[1], _only(values, *DICTS), is_json)
    if name == "map":
        return _maps(kind, values, is_json)
    if name in LISTS:
        if is_json:  # earlier releases stored a vector with its shape
            values = [tensor_parts(one, 1)["data"] if type(one) is dict else one for one in values]
        return _lists(kind, _only(values, list, tuple, set, frozenset, deque, np.ndarray), is_json)
    if name in TENSORS:
        return _tensors(kind, values, is_json)
    if name in TIMES:
        return _times(kind, values, is_json)
    if any(issubclass(one, np.number | np.bool_) for one in set(map(type, values))):
        values = [one.item() if isinstance(one, np.number | np.bool_) else one for one in values]
    if name in FLOATS:
        return _floats(pa.type_for_alias(name), _only(values, float, int), is_json)
    return _scalars(kind, values, is_json)


def _scalars(kind: ColumnType, values: list[Any], is_json: bool) -> pa.Array:
    def parsed(parse: Any, *classes: type) -> list[Any]:
        return _only([parse(v) if is_json and type(v) is str else v for v in values], *classes)

    name = kind[0]
    if name == "decimal":
        decimal = pa.decimal128 if kind[1] <= 38 else pa.decimal256
        values = [repr(one) if type(one) is float else one for one in values]
        return pa.array(parsed(Decimal, Decimal, int), decimal(*kind[1:]))
    if name == "uuid":
        data = pa.array([one and one.bytes for one in parsed(UUID, UUID)], pa.binary(16))
        return pa.ExtensionArray.from_storage(pa.uuid(), data)
    arrow = pa.binary(kind[1]) if name == "fixed_size_binary" else pa.type_for_alias(name)
    if name in BYTES:
        return pa.array(parsed(lambda text: base64.b64decode(text, validate=True), bytes), arrow)
    if name in ("date32", "date64"):
        return pa.array(parsed(date.fromisoformat, date), arrow)
    if name in TEXT:
        values = [str(one) if isinstance(one, PurePath) else one for one in values]
    return pa.array(
        _only(values, int if name in INTEGERS else str if name in TEXT else bool), arrow
    )


def _only(values: list[Any], *classes: type) -> list[Any]:
    if set(map(type, values)) - {*classes, type(None)}:
        raise TypeError("a value has another type")
    return values


def _nulls(values: list[Any]) -> pa.Array:
    return pa.array([one is None for one in values], pa.bool_())


def _floats(arrow: pa.DataType, values: list[Any], is_json: bool) -> pa.Array:
    wide = pa.array(values, pa.float64())
    narrow = wide.cast(arrow)
    forms = [wide, narrow]
    if is_json and arrow == pa.float32():  # stored in its shortest form
        narrow = wide.cast(pa.string()).cast(arrow)  # a direct cast would round twice
        forms = [wide, narrow, narrow.cast(pa.string())]
    given, *kept = (one.cast(pa.float64()).to_numpy(zero_copy_only=False) for one in forms)
    if not (np.isnan(given) | (given == kept[0]) | (given == kept[-1])).all():
        raise ValueError("a number would be rounded")
    return narrow


def time_count(kind: ColumnType, value: Any, is_json: bool) -> int:
    """Return a time or duration in the unit of its type. Raises if that would change it."""
    name, unit = kind[:2]
    rest_ns = 0
    if is_json and type(value) is str:
        value, rest_ns = times.parsed(value, TIMES[name])
    elif isinstance(value, np.datetime64 | np.timedelta64):
        coarse = value.astype(f"{value.dtype.kind}8[us]")
        value, rest_ns = coarse.item(), int((value - coarse) / np.timedelta64(1, "ns"))
    if not isinstance(value, TIMES[name]):
        raise TypeError("a value has another type")
    if (getattr(value, "tzinfo", None) is not None) != any(kind[2:]):
        raise ValueError("a time zone would be dropped or assumed")
    units, rest = divmod(times.nanoseconds(value) + rest_ns, times.NANOSECONDS[unit])
    if rest:
        raise ValueError("a time would be rounded")
    return units


def _times(kind: ColumnType, values: list[Any], is_json: bool) -> pa.Array:
    name, unit = kind[:2]
    clock = pa.time32 if unit in ("s", "ms") else pa.time64
    arrow = {"timestamp": pa.timestamp, "duration": pa.duration, "time": clock}[name](*kind[1:])
    counts = [None if one is None else time_count(kind, one, is_json) for one in values]
    return pa.array(counts, arrow)


def _structs(fields: dict[str, ColumnType], values: list[Any], is_json: bool) -> pa.Array:
    if any(one and one.keys() - fields.keys() for one in values):
        raise ValueError("a field would be dropped")
    if not fields:
        return pa.array(values, pa.struct([]))
    arrays = [
        typed_array(kind, [(one or {}).get(name) for one in values], is_json)
        for name, kind in fields.items()
    ]
    return pa.StructArray.from_arrays(arrays, list(fields), mask=_nulls(values))


def _maps(kind: ColumnType, values: list[Any], is_json: bool) -> pa.Array:
    lists = [[*one.items()] if type(one) in DICTS else one for one in _only(values, *DICTS, list)]
    pairs = _only([pair for one in lists for pair in one or ()], list, tuple)
    keys = typed_array(kind[1], [key for key, _ in pairs], is_json)
    items = typed_array(kind[2], [item for _, item in pairs], is_json)
    *starts, end = accumulate((len(one or ()) for one in lists), initial=0)
    offsets = [None if one is None else at for at, one in zip(starts, lists, strict=True)]
    return pa.MapArray.from_arrays(pa.array([*offsets, end], pa.int32()), keys, items)


def _lists(kind: ColumnType, values: list[Any], is_json: bool) -> pa.Array:
    size = kind[2] if kind[0] == "fixed_size_list" else 0
    lists = [[None] * size if one is None else _elements(one) for one in values]
    flat = typed_array(kind[1], [*chain.from_iterable(lists)], is_json)
    array = pa.ListArray if kind[0] == "list" else pa.LargeListArray
    found = array.from_arrays([0, *accumulate(map(len, lists))], flat, mask=_nulls(values))
    return found.cast(pa.list_(flat.type, size)) if kind[0] == "fixed_size_list" else found


def _elements(value: Any) -> Any:
    return value.tolist() if type(value) is np.ndarray and value.dtype.kind not in "mM" else value


def _tensors(kind: ColumnType, values: list[Any], is_json: bool) -> pa.Array:
    name, element, shape = kind
    parts = [None if one is None else tensor_parts(one, shape) for one in values]
    for part in parts if is_json and element[0] in FLOATS else ():
        if part and None in part["data"]:  # earlier releases stored NaN as null
            part["data"] = [math.nan if one is None else one for one in part["data"]]
    if name == "ragged_tensor":
        fields = {"data": ["large_list", element], "shape": ["list", ["int64"]]}
        storage = _structs(fields, parts, is_json)
        arrow = ragged_tensor_type(storage.type.field("data").type.value_type, shape)
    else:
        size = math.prod(shape)
        flat = [one and one["data"] for one in parts]
        storage = _lists(["fixed_size_list", element, size], flat, is_json)
        make = tensor_type if name == "tensor" else pa.fixed_shape_tensor
        arrow = make(storage.type.value_type, shape)
    return pa.ExtensionArray.from_storage(arrow, storage.cast(arrow.storage_type))


def tensor_parts(value: Any, wanted: list[int] | int) -> dict[str, Any]:
    """Return a tensor's flat data and shape. Raises unless it has the `wanted` shape or rank."""
    if type(value) is np.ndarray:
        value = {"data": value.ravel(), "shape": list(value.shape)}
    elif type(value) is list:
        value = {"data": value, "shape": [len(value)] if isinstance(wanted, int) else wanted}
    elif type(value) is not dict or value.keys() != {"data", "shape"}:
        raise TypeError("a value is not a tensor")
    shape = value["shape"]
    if wanted not in (shape, len(shape)) or math.prod(shape) != len(value["data"]):
        raise ValueError("a tensor has another shape")
    return dict(value)
