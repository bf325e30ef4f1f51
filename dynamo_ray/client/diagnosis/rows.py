"""Helpers for `usage` and `activity`: kinds of keys, errors, and the results' form in JSON."""

import base64
from collections.abc import Iterable
from dataclasses import fields, is_dataclass
from typing import Any

from dynamo_ray.client.add_ons import exact_namespaces
from dynamo_ray.core.coordination.activity import ClientName
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.errors import DynamoError, UnavailableError

ORDINARY, EXACT = "ordinary", "exact"


def error_of(replies: Iterable[tuple[int, list[Any]] | None], text: str) -> DynamoError:
    """Return the error for a question that no member has answered, from the `replies`."""
    refusals = [Refused(*one[1][:2]) for one in replies if one and one[0] == Refused.KIND]
    return UnavailableError(1, 0, f"{text} ({refusals[0].text})" if refusals else text)


def kind_and_name(is_exact: bool, key: bytes) -> tuple[str, bytes]:
    """Return the kind of a stored key or prefix, and the name under which its clients know it."""
    for start, kind in exact_namespaces().items() if is_exact else ():
        if key.startswith(start):
            return kind, key[len(start) :]
    return EXACT if is_exact else ORDINARY, key


def plain(value: Any) -> Any:
    """Return a result as values for JSON. Bytes that are not UTF-8 go to a field `NAME_base64`."""
    if isinstance(value, ClientName):
        return value._asdict()
    if isinstance(value, list):
        return [*map(plain, value)]
    if not is_dataclass(value):
        return value
    return dict(_plain_field(one.name, getattr(value, one.name)) for one in fields(value))


def _plain_field(name: str, value: Any) -> tuple[str, Any]:
    if not isinstance(value, bytes):
        return name, plain(value)
    try:
        return name, value.decode()
    except UnicodeDecodeError:
        return f"{name}_base64", base64.b64encode(value).decode()
