"""Pickles values for the "cloudpickle" codec, so that each holds itself and nothing else.

A plain pickle of a slice or a view holds the data of its whole source. Types are recognised by
name, so that no library is imported for a value that does not use it.
"""

import io
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from types import CodeType
from typing import Any

import cloudpickle

from dynamo_ray.codecs import bytecode, references
from dynamo_ray.codecs.unpickling import decode as decode
from dynamo_ray.errors import WrongTypeError


def encode(value: Any) -> bytes:
    """Return the pickle of `value`. Raises WrongTypeError if it holds an ObjectRef."""
    with io.BytesIO() as file:
        pickler = _Pickler(file)
        pickler.dump(value)
        return bytecode.marked(file.getvalue()) if pickler.has_bytecode else file.getvalue()


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    has_bytecode = False

    def reducer_override(self, value: Any) -> Any:
        kind: type = type(value)
        if kind is CodeType:
            self.has_bytecode = True
        if (compact := _compactor(kind)) and (copy := compact(value)) is not value:
            return copy.__reduce_ex__(self.proto)
        return super().reducer_override(value)


@lru_cache(256)
def _compactor(kind: type) -> Callable[[Any], Any] | None:
    """Return the function that copies such a value without its source's data, if it needs one."""
    if advice := references.advice(kind):
        raise WrongTypeError(f"cannot store a value of type {kind.__name__}; {advice}")
    return next(filter(None, map(_COMPACTORS.get, references.ancestry(kind))), None)


def _arrow_array(array: Any) -> Any:
    from dynamo_ray.codecs.compacting import compact_array

    return compact_array(array)


def _arrow_column(column: Any) -> Any:
    from dynamo_ray.codecs.compacting import compact_column

    # A single chunk is compacted when it is pickled, as an array.
    return compact_column(column) if column.num_chunks > 1 else column


def _arrow_category(scalar: Any) -> Any:
    import pyarrow as pa

    indices = pa.array([scalar.index.as_py()], scalar.type.index_type)
    array = pa.DictionaryArray.from_arrays(indices, scalar.dictionary, ordered=scalar.type.ordered)
    return _arrow_array(array)[0]


def _categorical(values: Any) -> Any:
    from dynamo_ray.codecs.compacting import LONGEST_SCALE

    if values.ordered and len(values.categories) <= LONGEST_SCALE:
        return values
    used = values.remove_unused_categories()
    return values if len(used.categories) == len(values.categories) else used


def _multi_index(index: Any) -> Any:
    used = index.remove_unused_levels()
    return index if used.levshape == index.levshape else used


def _polars_series(series: Any) -> Any:
    import pyarrow as pa

    from dynamo_ray.codecs.compacting import compact_column

    with suppress(pa.ArrowException):  # Polars has types that Arrow lacks
        copy = type(series)(series.name, compact_column(pa.chunked_array(series)))
        return copy if copy.dtype == series.dtype else series
    return series


def _polars_frame(frame: Any) -> Any:
    copy = frame.clone()
    for at, series in enumerate(frame.get_columns()):
        copy.replace_column(at, _polars_series(series))
    return copy


def _records(records: Any) -> Any:
    """Return numpy records with zeros between their fields, where `a[["x"]]` hides the others."""
    if not _has_gaps(records.dtype) or type(records).__module__ not in ("numpy", "numpy.rec"):
        return records
    import numpy

    def copy_fields(source: Any, target: Any) -> None:
        for name in source.dtype.names:
            if source.dtype[name].base.names:
                copy_fields(source[name], target[name])
            else:
                target[name] = source[name]

    copy = numpy.zeros(records.shape, records.dtype)
    copy_fields(numpy.asarray(records), copy)
    return copy.view(type(records)) if isinstance(records, numpy.ndarray) else copy[()]


def _has_gaps(dtype: Any) -> bool:
    if not dtype.names:
        return False
    fields = [dtype[name] for name in dtype.names]
    used = sum(field.itemsize for field in fields)
    return used != dtype.itemsize or any(_has_gaps(field.base) for field in fields)


def _tensor(tensor: Any) -> Any:
    from dynamo_ray.codecs.tensors import without_rest_of_storage

    return without_rest_of_storage(tensor)


# Tables, data frames and parameters are pickled as these parts.
_COMPACTORS: dict[tuple[str, str], Callable[[Any], Any]] = {
    ("pyarrow", "Array"): _arrow_array,
    ("pyarrow", "ChunkedArray"): _arrow_column,
    ("pyarrow", "DictionaryScalar"): _arrow_category,
    ("pandas", "Categorical"): _categorical,
    ("pandas", "MultiIndex"): _multi_index,
    ("polars", "Series"): _polars_series,
    ("polars", "DataFrame"): _polars_frame,
    ("numpy", "ndarray"): _records,
    ("numpy", "void"): _records,
    ("torch", "Tensor"): _tensor,
}
