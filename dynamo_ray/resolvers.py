"""Built-in resolvers, which merge the concurrent values of a key into one (Dynamo §4.4).

A resolver is a pure function that takes the siblings (values with their write times) and returns
one value. Siblings are always passed in the same order, so every reader gets the same result.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import fields, is_dataclass
from typing import Any, Generic, NamedTuple, TypeVar, cast

from dynamo_ray.errors import BadRequestError, ConflictError, WrongTypeError, shown

# The type of a client's values.
V = TypeVar("V", default=bytes)
V_co = TypeVar("V_co", default=bytes, covariant=True)


class Sibling(NamedTuple, Generic[V_co]):
    """A concurrent value of a key, with the time it was written (ms since 1970)."""

    value: V_co
    wall_ms: int


Resolver = Callable[[Sequence[Sibling[V]]], V]


class _BytesSibling(bytes):
    """A sibling in a ConflictError. Subclasses bytes, so callers can also use it as a raw value."""

    wall_ms: int

    @property
    def value(self) -> bytes:
        return bytes(self)


def conflict_of(siblings: Sequence[Sibling[Any]], key: bytes | None = None) -> ConflictError:
    """Return a ConflictError whose attribute `siblings` can be passed to a resolver."""
    if not all(isinstance(one.value, bytes) for one in siblings):
        return ConflictError(siblings, key)
    distinct = [_BytesSibling(value) for value in dict.fromkeys(one.value for one in siblings)]
    for sibling in distinct:
        sibling.wall_ms = max(one.wall_ms for one in siblings if one.value == sibling)
    return ConflictError(distinct, key)


def resolver_of(given: Any) -> Resolver[Any] | None:
    if given is None:
        return None
    if not callable(given):
        raise WrongTypeError(
            f"resolver must be a function, such as dynamo_ray.last_write_wins, not {shown(given)}"
        )
    return cast(Resolver, given)


def resolved_bytes(result: Any) -> bytes:
    """Convert a resolver's result to bytes. Raises WrongTypeError if it is not bytes-like."""
    if isinstance(result, bytes):
        return result
    if isinstance(result, bytearray | memoryview):
        return bytes(result)
    advice = "; is a `return` missing?" if result is None else ""
    raise WrongTypeError(f"a resolver must return bytes, not {type(result).__name__}{advice}")


def last_write_wins(siblings: Sequence[Sibling[V]]) -> V:
    """Return the most recently written value. All readers break ties in the same way.

    The other siblings stay stored until a write replaces them. So an older one shows again once
    the newer one has expired.
    """
    latest = max(sibling.wall_ms for sibling in siblings)
    return [sibling.value for sibling in siblings if sibling.wall_ms == latest][-1]


def union_of_sets(siblings: Sequence[Sibling[V]]) -> V:
    """Treat each sibling as a JSON list of items, and return their union as a sorted JSON list.

    With a codec, the values are lists or sets, and so is their union.

    Added items are never lost, but a removed item can reappear after a concurrent write (Dynamo
    §4.4). For a set in which removed items stay removed, use `client.shared_set` instead. Raises
    BadRequestError if a value is not a JSON list.
    """
    values: list[Any] = [sibling.value for sibling in siblings]
    if values and all(isinstance(value, set | frozenset) for value in values):
        return cast(V, values[0].union(*values[1:]))
    if values and all(isinstance(value, list) for value in values):
        items = [item for value in values for item in value]
        return cast(V, _distinct(items))
    found = {json.dumps(item, sort_keys=True): item for one in values for item in _json_list(one)}
    text = json.dumps([found[item] for item in sorted(found)])
    return cast(V, text if values and isinstance(values[0], str) else text.encode())


def _distinct(items: list[Any]) -> list[Any]:
    typed = list(map(_with_types, items))
    try:
        return list(dict(zip(typed, items, strict=True)).values())
    except TypeError:  # unhashable
        return [item for at, item in enumerate(items) if typed.index(typed[at]) == at]


def _with_types(item: Any) -> Any:
    """Return a comparison key in which 1, 1.0 and True differ, as in JSON, and NaNs are equal."""
    if isinstance(item, dict):
        return {name: _with_types(one) for name, one in item.items()}
    if isinstance(item, list | tuple):
        return type(item), tuple(map(_with_types, item))
    if hasattr(item, "tolist"):  # `==` of numpy arrays gives no truth value
        return type(item), _with_types(item.tolist())
    if isinstance(item, set | frozenset):
        return type(item), frozenset((type(one), one) for one in item)
    if is_dataclass(type(item)):
        compared = [getattr(item, one.name) for one in fields(item) if one.compare]
        return type(item), _with_types(compared)
    return type(item), repr(item) if isinstance(item, float) else item


def _json_list(value: Any) -> list[Any]:
    try:
        found = json.loads(value)
    except ValueError, TypeError:
        found = None
    if not isinstance(found, list):
        raise BadRequestError(
            f"union_of_sets needs values that are JSON lists, not {shown(value)}; use another"
            " resolver for this key"
        )
    return found


def keep_all(siblings: Sequence[Sibling[V]]) -> V:
    """Raise ConflictError if the siblings' values differ; otherwise return their common value."""
    conflict = conflict_of(siblings)
    if len(conflict.siblings) == 1:
        return siblings[0].value
    raise conflict
