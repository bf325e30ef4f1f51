"""Validates the arguments of `client.exact`, the API for linearizable keys."""

import math
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from dynamo_ray.client.arguments import (
    Key,
    bool_of,
    check_per_key,
    int_of,
    key_bytes,
    seconds_of,
    ttl_ms_of,
)
from dynamo_ray.core.client.exact import ExactWrite
from dynamo_ray.core.messages.exact import Kind
from dynamo_ray.errors import BadRequestError, shown

INT64_LIMIT = 2**63


# None is not the default, so that passing None by mistake cannot disable the condition.
class _Any:
    def __repr__(self) -> str:
        return "any"


ANY: Any = _Any()
_new_write = partial(tuple.__new__, ExactWrite)  # skips the constructor's Python code


def put_of(
    key: Key,
    value: bytes,
    if_absent: bool = False,
    if_version: int = ANY,
    ttl_s: float | None = None,
) -> ExactWrite:
    """Validate the arguments of `exact.put`, and return the write."""
    condition, ttl_ms = condition_of(if_absent, if_version), ttl_ms_of(ttl_s)
    return _new_write((key_bytes(key), value, Kind.PUT, condition, ttl_ms))


def delete_of(key: Key, if_version: int = ANY) -> ExactWrite:
    """Validate the arguments of `exact.delete`, and return the write."""
    return _new_write((key_bytes(key), None, Kind.DELETE, condition_of(False, if_version), 0))


def add_of(key: Key, amount: int, ttl_s: float | None = None) -> ExactWrite:
    """Validate the arguments of `exact.add`, and return the write."""
    return _new_write((key_bytes(key), amount_bytes(amount), Kind.ADD, None, ttl_ms_of(ttl_s)))


def renew_of(key: Key, ttl_s: float, if_version: int = ANY) -> ExactWrite:
    """Validate the arguments of `exact.renew`, and return the write."""
    condition = condition_of(False, if_version)
    return _new_write((key_bytes(key), None, Kind.RENEW, condition, renewal_ms_of(ttl_s)))


def condition_of(if_absent: Any, if_version: Any) -> int | None:
    """Convert `if_absent` and `if_version` to the version that the key must have for a write.

    Returns 0 if the key must not exist, and None if the write is unconditional.
    """
    is_absent = if_absent is not False and bool_of("if_absent", if_absent)
    if if_version is ANY:
        return 0 if is_absent else None
    version = version_of("if_version", if_version)
    if is_absent and version:
        raise BadRequestError("if_absent and if_version are mutually exclusive; pass only one")
    return version


def version_of(name: str, given: Any) -> int:
    version = int_of(f"{name} must be an integer", given)
    if not 0 <= version < INT64_LIMIT:
        raise BadRequestError(f"{name} must be between 0 and 2^63 - 1, not {shown(version)}")
    return version


def wait_limit_of(timeout_s: float | None) -> float:
    limit_s = math.inf if timeout_s is None else seconds_of("timeout_s", timeout_s)
    if not limit_s > 0:
        raise BadRequestError(f"timeout_s must be above 0, or None for no limit, not {limit_s:g}")
    return limit_s


def conditions_of(
    good: Iterable[Key],
    wrong: Mapping[Any, Any],
    if_absent: Any,
    if_versions: Mapping[Key, int] | None,
) -> list[int | None]:
    keys = list(good)
    known = check_per_key("if_versions", if_versions, [*keys, *wrong])
    return [condition_of(if_absent, known.get(key, ANY)) for key in keys]


def renewal_ms_of(ttl_s: float) -> int:
    # For a put, None means "never expires". A lease must not become permanent by such a mistake.
    return ttl_ms_of(seconds_of("ttl_s", ttl_s))


def amount_bytes(amount: Any) -> bytes:
    number = int_of("the amount must be an integer", amount)
    if not -INT64_LIMIT < number < INT64_LIMIT:
        raise BadRequestError(
            f"the amount to add must be above -2^63 and below 2^63, not {shown(number)}"
        )
    return b"%d" % number
