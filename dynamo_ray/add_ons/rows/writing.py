"""Converts the rows of an Arrow table to the keys and values that `write_dataset` stores."""

import json
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import repeat
from typing import Any
from uuid import UUID

import pyarrow as pa

from dynamo_ray.add_ons.rows import times
from dynamo_ray.add_ons.rows.column_reader import ColumnReader, Leaf, masked, read_lists
from dynamo_ray.add_ons.rows.column_types import LISTS, PICKLED, ColumnType, described, is_vector
from dynamo_ray.add_ons.rows.encoding import UNUSUAL_KEYS, RowEncoder, Unreadable
from dynamo_ray.add_ons.rows.parquet_metadata import WriterMetadata
from dynamo_ray.client.bulk_write import Failure, Item
from dynamo_ray.errors import BadRequestError, DynamoError, WrongTypeError

BATCH_ROWS = 256
NULL_KEY = "drop the row, or set its key"


def key_columns(key: Sequence[str], names: Sequence[str]) -> list[str]:
    """Return the top-level column of each key field: the field `user.id` is in column `user`."""
    heads = (one.partition(".")[0] for one in key)
    return [
        h if one not in names and h in names else one for one, h in zip(key, heads, strict=True)
    ]


def keys_of(
    batch: pa.RecordBatch, key: Sequence[str], prefix: bytes, may_be_empty: bool = False
) -> list[bytes | DynamoError]:
    """Return one entry per row: the key built from its `key` columns, or an error if that fails."""
    names = [name for name in key_columns(key, batch.schema.names) if name in batch.schema.names]
    columns = {name: json_cells(name, batch[name], is_key=True) for name in names}
    encoder = RowEncoder(NULL_KEY)
    keys: list[bytes | DynamoError] = []
    for at in range(len(batch)):
        try:
            found = encoder.key({name: cells[at] for name, cells in columns.items()}, key)
            if not (found or may_be_empty):
                raise ValueError(f"the key of a row is empty; {NULL_KEY}")
            keys.append(prefix + found)
        except (ValueError, TypeError) as error:
            keys.append(WrongTypeError(str(error)))
    for note in encoder.notes & UNUSUAL_KEYS.keys():
        warnings.warn(f"write_dataset stores {note}", stacklevel=1)
    return keys


def row_items(
    table: pa.Table, key: Sequence[str], prefix: bytes, encode: Callable[[Any], bytes] | None
) -> Iterator[Item | Failure]:
    """Encode each row with `encode` (default: JSON); yield an Item, or a Failure on error."""
    names, encoder = table.column_names, RowEncoder(NULL_KEY)
    for batch in table.to_batches(BATCH_ROWS):
        columns = [(python_cells if encode else json_cells)(name, batch[name]) for name in names]
        for found, *cells in zip(keys_of(batch, key, prefix), *columns, strict=True):
            if isinstance(found, DynamoError):
                yield Failure(None, found)
                continue
            try:
                if unreadable := [one for one in cells if type(one) is Unreadable]:
                    raise ValueError(unreadable[0].why)
                row = dict(zip(names, cells, strict=True))
                yield Item(found, encode(row) if encode else encoder.json(row).encode())
            except DynamoError as error:
                yield Failure(found, error)
            except (ValueError, TypeError) as error:
                yield Failure(found, BadRequestError(str(error)))


def vectors(tensors: pa.ExtensionArray) -> pa.Array:
    """Return a column of one-dimensional tensors as a column of lists."""
    storage = tensors.storage
    return storage.flatten()[0] if pa.types.is_struct(storage.type) else storage


def json_cells(name: str, array: pa.Array, is_key: bool = False) -> list[Any]:
    if getattr(array.type, "extension_name", "") == PICKLED:
        return [(_object_key if is_key else _object_cell)(name, one) for one in array.to_pylist()]
    if not is_key and is_vector(described(array.type)):
        array = vectors(array)
    field, no_file = pa.field(name, array.type), WriterMetadata({}, "")
    return ColumnReader(field, repeat(Leaf("", "")), no_file, Counter()).read(array, array)


def _object_key(name: str, value: Any) -> Any:
    if isinstance(value, int | UUID):  # Arrow may have no type for these
        return value
    with suppress(pa.ArrowException):
        return json_cells(name, pa.array([value]))[0]
    return Unreadable(f"a {type(value).__name__} cannot be a key; convert the column {name!r}")


def _object_cell(name: str, value: Any) -> Any:
    with suppress(ValueError, TypeError, RecursionError):
        if repr(json.loads(json.dumps(value))) == repr(value):
            return value
    return Unreadable(
        f"JSON would change a {type(value).__name__} in the column {name!r}; convert the column,"
        ' or pass codec="objects"'
    )


def python_cells(name: str, array: pa.Array) -> list[Any]:
    try:
        return _python_values(described(array.type), array)
    except (ValueError, TypeError, OverflowError) as error:
        if len(array) == 1:
            return [Unreadable(f"a value in the column {name!r} has no Python form ({error})")]
        return [python_cells(name, array.slice(at, 1))[0] for at in range(len(array))]


def _python_values(kind: ColumnType, array: pa.Array) -> list[Any]:
    """Convert an Arrow array to a list of Python and numpy values, never of pandas' types."""
    name = kind[0]
    if name == "dictionary":
        return _python_values(kind[1], array.dictionary_decode())
    if name in (*LISTS, "map"):
        inner = ["struct", {"key": kind[1], "value": kind[2]}] if name == "map" else kind[1]
        lists = read_lists(lambda flat, _: _python_values(inner, flat), array, array)
        if name == "map":
            return [None if pairs is None else _dict(pairs) for pairs in lists]
        return lists
    if name == "struct" and kind[1]:
        parts = [
            _python_values(*one) for one in zip(kind[1].values(), array.flatten(), strict=True)
        ]
        rows = zip(*parts, strict=True)
        return masked(array, (dict(zip(kind[1], row, strict=True)) for row in rows))
    if name in ("tensor", "arrow_tensor"):
        return [_ndarray(one.values, kind[2]) if one.is_valid else None for one in array.storage]
    if name in ("timestamp", "duration", "time") and kind[1] == "ns":
        return _nanosecond_values(kind, array)
    if name == "timestamp" and kind[2] and (zone := times.zone_named(kind[2])):
        return [one and one.astimezone(zone) for one in array.to_pylist()]  # not a zone of pytz
    return list(array.to_pylist())


def _dict(pairs: list[dict[str, Any]]) -> dict[Any, Any]:
    if len(found := {one["key"]: one["value"] for one in pairs}) < len(pairs):
        raise ValueError("a map repeats a key")
    return found


def _ndarray(flat: pa.Array, shape: list[int]) -> Any:
    if flat.null_count:
        raise ValueError("the tensor contains a null")
    return flat.to_numpy(zero_copy_only=False).reshape(shape)


def _nanosecond_values(kind: ColumnType, array: pa.Array) -> list[Any]:
    make = {"timestamp": pa.timestamp, "duration": pa.duration, "time": pa.time64}[kind[0]]
    with suppress(pa.ArrowInvalid):  # the cast fails if it would round
        return _python_values([kind[0], "us", *kind[2:]], array.cast(make("us", *kind[2:])))
    if kind[0] == "time" or any(kind[2:]):
        raise ValueError("it has nanoseconds; round the column to microseconds")
    return masked(array, iter(array.to_numpy(zero_copy_only=False)))
