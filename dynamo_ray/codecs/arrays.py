"""Encodes numpy arrays and scalars for the "objects" codec. numpy is imported only if needed."""

import re
import sys
from typing import Any

from dynamo_ray.codecs.libraries import if_imported, load
from dynamo_ray.errors import WrongTypeError

# These dtypes hold no pointers, and mean the same on every machine (unlike longdouble).
_DTYPE = re.compile(
    r"[<>|](b1|[iu][1248]|f[248]|c8|c16|[SU][1-9]\d*|[Mm]8(\[([1-9]\d{0,8})?[A-Za-z]{1,2}\])?)"
)


def is_numpy(kind: type) -> bool:
    """Return whether `kind` is ndarray or one of numpy's own scalar types."""
    numpy = if_imported("numpy")
    if numpy is None or kind.__module__ != "numpy":
        return False
    return kind is numpy.ndarray or issubclass(kind, numpy.generic)


def to_buffer(array: Any) -> memoryview:
    """Return a numpy array's raw bytes in C order, without a copy if the array is contiguous."""
    numpy = load("numpy")
    dtype = array.dtype
    if not _DTYPE.fullmatch(dtype.str) or dtype.metadata or dtype.names:
        advice = "store a dict of its fields" if dtype.names else "use .astype() or .tolist()"
        raise WrongTypeError(f"cannot store numpy data of dtype {dtype}; {advice}")
    buffer: memoryview = numpy.ascontiguousarray(array).reshape(-1).view("u1").data
    return buffer


def from_buffer(dtype: str, shape: list[int], buffer: memoryview | bytes) -> Any:
    """Return a new, writable numpy array with a copy of the raw data in `buffer`."""
    numpy = load("numpy")
    if not _DTYPE.fullmatch(dtype) or not all(type(n) is int and n >= 0 for n in shape):
        raise ValueError("the value is damaged (invalid dtype or shape)")
    if dtype[1] == "U" and (numpy.frombuffer(buffer, f"{dtype[0]}u4") > sys.maxunicode).any():
        raise ValueError("the value is damaged (invalid characters)")
    return numpy.frombuffer(buffer, dtype).reshape(shape).copy()


def scalar_to_fields(scalar: Any) -> list[Any]:
    """Return the dtype and the bytes of a numpy scalar."""
    # An array would drop the trailing NULs of a string.
    if isinstance(scalar, str):
        return ["U", scalar.encode()]
    if isinstance(scalar, bytes):
        return ["S", scalar]
    return [scalar.dtype.str, bytes(to_buffer(scalar))]


def scalar_from_fields(dtype: str, data: bytes) -> Any:
    """Return the numpy scalar with this dtype and these bytes."""
    numpy = load("numpy")
    if dtype == "U":
        return numpy.str_(data.decode())
    return numpy.bytes_(data) if dtype == "S" else from_buffer(dtype, [], data)[()]
