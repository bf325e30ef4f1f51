"""Conversion of arguments such as numpy numbers and pandas Series to plain Python values.

A new cluster's settings are saved as JSON, which accepts only plain values. So each argument is
converted, or rejected, before anything is started.
"""

import math
from collections.abc import Callable, Collection, Mapping
from typing import Any

from dynamo_ray.client.arguments import int_of, seconds_of
from dynamo_ray.errors import WrongTypeError
from dynamo_ray.uris import masked

MAX_MAGNITUDE = 2**64


def whole_number(name: str, given: Any, what: str = "a whole number") -> int:
    """Convert the argument `given` to int, accepting whole floats such as 2e6.

    If that fails, raises WrongTypeError, which says that the argument `name` must be `what`.
    """
    number = plain_number(name, given, what)
    if isinstance(number, int) or number.is_integer():
        return int(number)
    raise WrongTypeError(wrong_type_text(name, given, what))


def plain_number(name: str, given: Any, what: str = "a number") -> int | float:
    """Convert the argument `given`, such as a numpy number, to a Python int or float.

    If that fails, raises WrongTypeError, which says that the argument `name` must be `what`.
    """
    for kind in (int_of, seconds_of):
        try:
            number = kind(name, given)
        except WrongTypeError:
            continue
        if abs(number) >= MAX_MAGNITUDE:
            return math.inf if number > 0 else -math.inf
        return number
    raise WrongTypeError(wrong_type_text(name, given, what))


def plain_text(name: str, given: Any) -> str:
    if not isinstance(given, str):
        raise WrongTypeError(wrong_type_text(name, given, "text"))
    return str(given)


def plain_list[T](name: str, given: Any, what: str, item: Callable[[str, Any], T]) -> list[T]:
    """Convert the one-dimensional collection `given` to a list, converting each value with `item`.

    If that fails, raises WrongTypeError, which says that the argument `name` must be `what`.
    """
    if given is None:
        return []
    is_list = isinstance(given, Collection) and not isinstance(given, str | bytes | Mapping)
    if is_list and getattr(given, "ndim", 1) == 1:
        try:
            return [item(name, one) for one in given]
        except WrongTypeError:
            pass
    raise WrongTypeError(wrong_type_text(name, given, what))


def plain_dict(name: str, given: Any) -> dict[Any, Any]:
    """Convert a mapping, pandas Series or None to a dict. Other types raise WrongTypeError."""
    if given is None:
        return {}
    if isinstance(given, Mapping) or (hasattr(given, "items") and getattr(given, "ndim", 0) == 1):
        return dict(given.items())
    raise WrongTypeError(wrong_type_text(name, given, "a dict of numbers by name"))


def wrong_type_text(name: str, value: Any, what: str) -> str:
    return f"{name} is {short_repr(value)}, which is {type(value).__name__}; give {what}"


def short_repr(value: Any) -> str:
    text = " ".join(masked(repr(value)).split())
    return text if len(text) <= 60 else f"{text[:57]}..."
