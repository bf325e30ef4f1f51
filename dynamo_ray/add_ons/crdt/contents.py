"""Validates Python objects, and converts them for storage in CRDT sets and dicts."""

from collections.abc import Iterable, Mapping, Sized
from collections.abc import Set as AbstractSet
from itertools import chain
from operator import index
from typing import Any

import msgpack

from dynamo_ray.add_ons.crdt.logic.entries import Field, Item
from dynamo_ray.add_ons.crdt.logic.names import BLOCK
from dynamo_ray.add_ons.crdt.payloads import unpacked
from dynamo_ray.client.bounds import MEMBER_BYTES, read_dict, read_distinct, read_into
from dynamo_ray.errors import BadRequestError, ValueTooLargeError, WrongTypeError

INTEGERS = range(-(2**63), 2**64)
_NESTED = list, tuple, dict
_SIZED = list, tuple, dict, str, bytes, bytearray, memoryview, set, frozenset
TOO_MANY = f"one call can add at most {BLOCK:,} items; use a key per item"


def checked_items(*iterables: Iterable[Any]) -> list[Item]:
    """Return the distinct items of the iterables. Raises BadRequestError if one is invalid."""
    items: dict[Item, None] = {}

    def add(chunk: list[Any]) -> None:
        is_plain = set(map(type, chunk)) <= {str, bytes, int}  # or True would pass as a repeated 1
        items.update(dict.fromkeys(map(_checked_item, dict.fromkeys(chunk) if is_plain else chunk)))
        _check_count(items)

    read_into(items, chain.from_iterable(iterables), MEMBER_BYTES, add)
    return list(items)


def read_fields(given: Any) -> dict[Any, Any]:
    """Return `dict(given)`. Raises BadRequestError if there are too many fields for one write."""
    return read_dict(given, MEMBER_BYTES, _check_count)


def _check_count(added: Sized) -> None:
    if len(added) > BLOCK:
        raise BadRequestError(TOO_MANY)


def items_to_match(iterable: Iterable[Any]) -> set[Any]:
    """Return the items as a set, to compare or remove them. Their types are not checked."""
    return set(read_distinct(iterable, MEMBER_BYTES))


def _checked_item(item: Any) -> Item:
    if isinstance(item, str):
        return _checked_text(item)
    if isinstance(item, bytes):
        return bytes(item)
    if isinstance(item, bool) or not hasattr(item, "__index__"):
        raise WrongTypeError(
            f"an item of a shared set must be str, bytes or int, not {type(item).__name__};"
            " encode it first, for example with json.dumps"
        )
    number = index(item)
    if number not in INTEGERS:
        raise BadRequestError("an int in a shared set must fit in 64 bits; add it as a str instead")
    return number


def _checked_text(text: str) -> str:
    try:
        return str.encode(text).decode()  # also turns a subclass, such as a StrEnum, into a str
    except UnicodeEncodeError as error:
        raise BadRequestError(
            f"the text cannot be encoded as UTF-8 ({error}); remove its surrogate characters"
        ) from None


def checked_name(name: Any) -> str:
    if not isinstance(name, str):
        raise WrongTypeError(
            f"the keys of a shared dict must be str, not {type(name).__name__}; convert it with str"
        )
    return _checked_text(name)


def checked_fields(given: Mapping[str, Any], max_bytes: int) -> dict[str, Field]:
    """Serialise the values to store in a CRDT dict. Raises BadRequestError if one is invalid."""
    if (size := _least_size(given, max_bytes)) > max_bytes:
        error = ValueTooLargeError(max_bytes, size)
        error.args = (
            f"the fields to assign have more than the limit of {max_bytes:,} bytes; use a key for"
            " each large value, or raise the setting limits.value_bytes",
        )
        raise error
    return {checked_name(name): _packed(name, value) for name, value in given.items()}


def _least_size(value: Any, max_bytes: int) -> int:
    """Return a lower bound of the packed size of `value`, counting no further than `max_bytes`."""
    # A value that holds the same list many times is far larger when packed than in memory.
    size, unseen = 0, [value]
    while unseen and size <= max_bytes:
        one = unseen.pop()
        if isinstance(one, _SIZED):
            size += len(one)
            if isinstance(one, _NESTED) and size <= max_bytes:
                unseen += chain(one, one.values()) if isinstance(one, dict) else one
    return size


def _packed(name: str, value: Any) -> Field:
    if isinstance(value, AbstractSet):
        return frozenset(checked_items(value))
    try:
        packed = bytes(msgpack.packb(value))
        unpacked(packed)  # a dict with tuples as keys can be packed, but would break every read
    except (TypeError, ValueError, OverflowError) as error:
        raise WrongTypeError(
            f"the value for {name!r} cannot be stored in a shared dict ({error}); use a set, or"
            " None, bool, int, float, str, bytes and lists and dicts of these"
        ) from None
    return packed
