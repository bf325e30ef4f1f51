"""Built-in resolvers, which merge the concurrent values of a key into one (Dynamo §4.4).

A resolver is a pure function that takes the siblings (values with their write times) and returns
one value. Siblings are always passed in the same order, so every reader gets the same result.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

from dynamo_ray.errors import BadRequestError, ConflictError, WrongTypeError, shown


class Sibling(NamedTuple):
    """A concurrent value of a key, with the time it was written (ms since 1970)."""

    value: bytes
    wall_ms: int


Resolver = Callable[[Sequence[Sibling]], bytes]


def resolver_of(given: Any) -> Resolver | None:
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


def last_write_wins(siblings: Sequence[Sibling]) -> bytes:
    """Return the most recently written value. Ties go to the sibling with the greatest dot."""
    latest = max(sibling.wall_ms for sibling in siblings)
    return [sibling.value for sibling in siblings if sibling.wall_ms == latest][-1]


def union_of_sets(siblings: Sequence[Sibling]) -> bytes:
    """Treat each sibling as a JSON list of items, and return their union as a sorted JSON list.

    Added items are never lost, but a removed item can reappear after a concurrent write (Dynamo
    §4.4). For a set in which removed items stay removed, use `client.shared_set` instead. Raises
    BadRequestError if a value is not a JSON list.
    """
    items: dict[str, object] = {}
    for sibling in siblings:
        try:
            found = json.loads(sibling.value)
        except ValueError:
            found = None
        if not isinstance(found, list):
            raise BadRequestError(
                f"union_of_sets needs values that are JSON lists, not {sibling.value[:100]!r}; use"
                " another resolver for this key"
            )
        items.update({json.dumps(item, sort_keys=True): item for item in found})
    return json.dumps([items[text] for text in sorted(items)]).encode()


def keep_all(siblings: Sequence[Sibling]) -> bytes:
    """Raise ConflictError if the siblings' values differ; otherwise return their common value."""
    distinct = tuple(dict.fromkeys(sibling.value for sibling in siblings))
    if len(distinct) == 1:
        return distinct[0]
    raise ConflictError(distinct)


BY_NAME: dict[str, Resolver] = {
    "last_write_wins": last_write_wins,
    "union_of_sets": union_of_sets,
    "keep_all": keep_all,
}
