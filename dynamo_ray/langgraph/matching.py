"""Pure functions that match the store's items against filters, and namespaces against patterns."""

import operator
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import takewhile
from typing import Any

from langgraph.store.base import MatchCondition

from dynamo_ray.errors import BadRequestError

ORDERINGS: dict[str, Callable[[Any, Any], Any]] = {
    "$gt": operator.gt,
    "$gte": operator.ge,
    "$lt": operator.lt,
    "$lte": operator.le,
}
OPERATORS = ("$eq", "$ne", *ORDERINGS)
WILDCARD = "*"


def check_filter(fields: dict[Any, Any]) -> None:
    """Raise BadRequestError if a search filter has an unknown operator at any depth."""
    for wanted in fields.values():
        if not isinstance(wanted, dict):
            continue
        if not _has_operators(wanted):
            check_filter(wanted)
        elif unknown := [name for name in wanted if name not in OPERATORS]:
            raise BadRequestError(
                f"the filter has the unknown operator {unknown[0]!r}; use {', '.join(OPERATORS)}"
            )


def matches_filter(value: dict[Any, Any], fields: dict[Any, Any]) -> bool:
    """Return whether a dict matches a filter. `$gt` and the like are false on unorderable types."""
    return all(_matches(value.get(name), wanted) for name, wanted in fields.items())


def matches_namespace(namespace: tuple[str, ...], condition: MatchCondition) -> bool:
    extra = len(namespace) - len(condition.path)
    labels = namespace if condition.match_type == "prefix" else namespace[extra:]
    pairs = zip(condition.path, labels, strict=False)
    return extra >= 0 and all(wanted in (WILDCARD, label) for wanted, label in pairs)


def fixed_prefix(conditions: Iterable[MatchCondition]) -> tuple[str, ...]:
    """Return the namespace prefix that all matches of `conditions` must have."""
    prefixes = [
        tuple(takewhile(lambda label: label != WILDCARD, condition.path))
        for condition in conditions
        if condition.match_type == "prefix"
    ]
    return max(prefixes, key=len, default=())


def _matches(value: Any, wanted: Any) -> bool:
    if isinstance(wanted, dict) and _has_operators(wanted):
        return all(_compare(value, name, operand) for name, operand in wanted.items())
    if isinstance(wanted, dict):
        return isinstance(value, dict) and matches_filter(value, wanted)
    if isinstance(wanted, list | tuple):
        is_as_long = isinstance(value, list | tuple) and len(value) == len(wanted)
        return is_as_long and all(map(_matches, value, wanted, strict=False))
    return bool(value == wanted)


def _has_operators(wanted: dict[Any, Any]) -> bool:
    return any(str(name).startswith("$") for name in wanted)


def _compare(value: Any, name: str, operand: Any) -> bool:
    if name not in ORDERINGS:
        return bool(value == operand) == (name == "$eq")
    if not (isinstance(value, int) and isinstance(operand, int)):
        with suppress(TypeError, ValueError, OverflowError):  # a number in text counts as one
            value, operand = float(value), float(operand)
    try:
        return bool(ORDERINGS[name](value, operand))
    except TypeError, ValueError:
        return False
