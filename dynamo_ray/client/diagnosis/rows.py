"""What the results of `usage` and `activity` share: kinds of keys, and their form in JSON."""

from __future__ import annotations

import base64
from dataclasses import fields, is_dataclass
from typing import Any

from dynamo_ray.client.add_ons import exact_namespaces
from dynamo_ray.core.coordination.activity import ClientName

ORDINARY, EXACT = "ordinary", "exact"
TOO_OLD = "the coordinators run an earlier release, which cannot tell; run `dynamo-ray upgrade`"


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
