"""Recognises the exact keys that dynamo_ray keeps for itself.

Redis clients may read them by name, but can neither list nor change them.
"""

from __future__ import annotations

OWN_PREFIX = b"dynamo-ray:"
PROTECTED = (
    "NOPERM dynamo_ray keeps this key for itself, as for first_seen or LangGraph, so Redis clients"
    " cannot change it; use another key, or the Python interface"
)
# A LangGraph key is PREFIX/KIND/REST (langgraph/layout.py), and the user may choose the prefix.
_DEFAULT_PREFIX, _KINDS = b"langgraph", (b"head", b"turn", b"data", b"item")
_NUMBER_DIGITS, _HASH_DIGITS = 12, 64
_HASH_MARK = b"\xff\xff"  # before the hash that ends a shortened key


def is_own(key: bytes) -> bool:
    """Return whether the name alone shows that the key belongs to dynamo_ray."""
    if key.startswith(OWN_PREFIX):
        return True
    if b"/" not in key:
        return False
    match key.split(b"/"):
        case [_, b"piece", item, version, _, index]:
            return len(item) == _HASH_DIGITS and version.isdigit() and index.isdigit()
        case [prefix, kind, _, *_] if prefix == _DEFAULT_PREFIX:
            return kind in _KINDS
        case [_, b"item", *_, name]:
            return name.startswith(b"!") or name[:-_HASH_DIGITS].endswith(_HASH_MARK)
        case [_, b"data", _, _, b"renewed"]:
            return True
        case [_, b"data", _, _, b"page" | b"value", _, number, _, *_]:
            return len(number) == _NUMBER_DIGITS and number.isdigit()
    return False


def may_be_head(key: bytes) -> bool:
    """Return whether the key is named like a thread's head. So is `repository/head/main`."""
    return key.count(b"/") == 2 and key.split(b"/")[1] == b"head"


def is_head(value: bytes | None) -> bool:
    """Return whether a value is a thread's head: in msgpack, a format number and a long array."""
    return value is not None and value[:1] == b"\x92" and value[2:4] == b"\xdc\x00"
