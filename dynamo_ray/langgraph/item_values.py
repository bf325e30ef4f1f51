"""Encodes the value of a LangGraph store item when JSON cannot represent it exactly."""

import math
from collections.abc import Mapping
from enum import Enum
from typing import Any

import msgpack
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

from dynamo_ray.langgraph import deserializing

# MessagePack's extension types. They are part of the stored format.
TUPLE, SET, FROZENSET, INTEGER, OBJECT = range(5)
COLLECTIONS = {TUPLE: tuple, SET: set, FROZENSET: frozenset}

_serde = JsonPlusSerializer()


def is_json(value: Any) -> bool:
    """Return whether a value survives a JSON round trip unchanged."""
    if type(value) is dict:
        return all(type(name) is str and is_json(one) for name, one in value.items())
    if type(value) is list:
        return all(map(is_json, value))
    if type(value) is float:
        return math.isfinite(value)
    if type(value) is int:
        return value.bit_length() <= 64  # Python refuses to parse very long numbers
    return value is None or type(value) in (str, bool)


def dumps(value: Any) -> bytes:
    packed: bytes = msgpack.packb(
        value, default=_extension, strict_types=True, unicode_errors="surrogatepass"
    )
    return packed


def loads(packed: bytes) -> Any:
    return msgpack.unpackb(
        packed, ext_hook=_from_extension, strict_map_key=False, unicode_errors="surrogatepass"
    )


def _extension(value: Any) -> Any:
    """Convert a value that msgpack cannot pack to a plain type or a msgpack extension type."""
    for code, kind in COLLECTIONS.items():
        if type(value) is kind:
            return msgpack.ExtType(code, dumps(list(value)))
    if isinstance(value, int) and not isinstance(value, Enum):
        return msgpack.ExtType(INTEGER, hex(value).encode())
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, list):
        return list(value)
    if isinstance(value, str) and not isinstance(value, Enum):
        return str.__str__(value)
    try:
        return msgpack.ExtType(OBJECT, dumps(list(_serde.dumps_typed(value))))
    except TypeError:
        if isinstance(value, tuple | float):
            return list(value) if isinstance(value, tuple) else float(value)
        if getattr(value, "shape", None) == ():  # a number of NumPy
            return value.item()
        raise


def _from_extension(code: int, data: bytes) -> Any:
    if code == INTEGER:
        return int(data, 16)
    if code == OBJECT:
        return deserializing.load(_serde, tuple(loads(data)))
    return COLLECTIONS[code](loads(data))
