"""Decides which keys hold dynamo_ray's internal data, such as LangGraph threads.

Redis clients may read them by name, but can neither list nor change them.
"""

from dynamo_ray.add_ons.keys import (
    AMBIGUOUS,
    COLUMNS_PREFIX,
    RESERVED,
    SCRIPTS_PREFIX,
    SETS_PREFIX,
    is_value_of,
    kind_of,
)
from dynamo_ray.add_ons.redis.logic.databases import database_of

PROTECTED = (
    "NOPERM dynamo_ray keeps this key for itself, as for first_seen or LangGraph, so Redis clients"
    " cannot change it; use another key, or the Python interface"
)
_ALL_OWN = SETS_PREFIX, COLUMNS_PREFIX, *RESERVED
_WITHOUT_SLASH = SETS_PREFIX, COLUMNS_PREFIX, SCRIPTS_PREFIX
_SLASH = ord("/")


def is_surely_users(key: bytes) -> bool:
    """Check cheaply that `key` is a user's key, not internal data. False means "not sure"."""
    return _SLASH not in key and not key.startswith(_WITHOUT_SLASH)


def is_own(key: bytes) -> bool:
    """Return whether the key's name alone proves that it holds dynamo_ray's internal data."""
    if key.startswith(_ALL_OWN):
        return not database_of(key)
    kind = kind_of(key)
    return kind is not None and kind not in AMBIGUOUS


def may_be_own(key: bytes) -> bool:
    """Return whether the name `key` is ambiguous: it could be an internal key or a user's key.

    If True, check the key's value with `is_own_with`. If False, `is_own` can decide from the name.
    """
    return b"/" in key and kind_of(key) in AMBIGUOUS


def is_own_with(key: bytes, value: bytes | None) -> bool:
    """Return whether a key holds dynamo_ray's internal data, judging by its name and its value."""
    kind = kind_of(key)
    return kind is not None and value is not None and is_value_of(kind, value)


def is_in_database(database: int, key: bytes, value: bytes | None) -> bool:
    """Return whether the clients of `database` list the exact key `key` if it holds `value`."""
    if database_of(key) != database:
        return False
    return bool(database) or not (is_own(key) or (may_be_own(key) and is_own_with(key, value)))
