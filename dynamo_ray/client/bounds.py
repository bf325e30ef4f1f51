"""Reads collections that are given as arguments, and refuses those that are endless or enormous.

A collection that is in memory already has no limit. Others, such as generators and ranges, do.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sized
from typing import Any, TypeVar

from dynamo_ray.errors import BadRequestError

T = TypeVar("T")
MAX_ITEMS = 5_000_000
MAX_BYTES = 512 * 2**20  # of an iterable without a length
_IN_MEMORY = list, tuple, set, frozenset, dict, *map(type, ({}.keys(), {}.values(), {}.items()))
_TEXTS = str, bytes, bytearray


def bounded(given: Iterable[T]) -> Iterator[T]:
    """Return an iterator over `given` that raises BadRequestError once it has passed a limit."""
    if isinstance(given, range) and given[MAX_ITEMS:]:
        raise _too_much(f"{MAX_ITEMS:,} items")
    return _bounded(iter(given), given)


def bounded_items(mapping: Any) -> Iterator[tuple[Any, Any]]:
    """Like `bounded`, for the items of a mapping."""
    return _bounded(iter(mapping.items()), mapping)


def bounded_dict(given: Any) -> dict[Any, Any]:
    """Return `dict(given)`. Raises BadRequestError once a limit has been passed."""
    if isinstance(given, dict):
        return dict(given)
    if hasattr(given, "keys"):
        return dict(_bounded(((key, given[key]) for key in given.keys()), given))  # noqa: SIM118
    return dict(bounded(given))


def _bounded(items: Iterator[T], source: object) -> Iterator[T]:
    if isinstance(source, _IN_MEMORY) or hasattr(source, "__array__"):
        return items
    return _counted(items, math.inf if isinstance(source, Sized) else MAX_BYTES)


def _counted(items: Iterator[T], max_bytes: float) -> Iterator[T]:
    size = 0
    for count, item in enumerate(items):
        if count == MAX_ITEMS:
            raise _too_much(f"{MAX_ITEMS:,} items")
        if isinstance(item, _TEXTS):
            size += len(item)
        elif isinstance(item, tuple):  # a key and its value
            size += sum(len(part) for part in item if isinstance(part, _TEXTS))
        if size > max_bytes:
            raise _too_much(f"{MAX_BYTES >> 20} MiB")
        yield item


def _too_much(limit: str) -> BadRequestError:
    return BadRequestError(
        f"one call takes at most {limit} from a collection that is not in memory, such as an"
        " iterator; split it into several calls"
    )
