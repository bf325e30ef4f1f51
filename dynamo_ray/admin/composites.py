"""Recognises the exact keys that make sense only together, so that a restore keeps them whole.

A *composite* is a set of `first_seen`, or a thread or item of LangGraph. Readers start at its
*root* key, which leads them to its *parts*.

                 root                              parts
    first_seen   dynamo-ray:first-seen:id:NAME     dynamo-ray:first-seen:log:HASH-OF-NAME:…
    thread       PREFIX/head/THREAD                PREFIX/data/THREAD/AREA/…
    item         PREFIX/item/…                     PREFIX/piece/HASH-OF-ROOT/…
"""

from __future__ import annotations

from hashlib import sha256

from dynamo_ray.core.add_ons.keys import KeyKind, kind_of, set_of_log
from dynamo_ray.first_seen.logic.keys import ID_PREFIX, logs_of

SET_ROOT = ID_PREFIX


def composite_of_root(key: bytes) -> bytes | None:
    """Return an id of the composite whose root is `key`, or None if it is not a root."""
    kind = kind_of(key)
    if kind is KeyKind.SET_ID:
        return set_of_log(logs_of(key.removeprefix(SET_ROOT)))
    if kind is KeyKind.ITEM:
        return sha256(key).hexdigest().encode()
    return key if kind is KeyKind.HEAD else None


def composite_of_part(key: bytes) -> bytes | None:
    """Return the id of the composite of which `key` is a part, or None if it is not a part."""
    kind = kind_of(key)
    if kind is KeyKind.SET_LOG:
        return set_of_log(key)
    if kind is not KeyKind.THREAD_DATA and kind is not KeyKind.ITEM_PIECE:
        return None
    prefix, _, name, _ = key.split(b"/", 3)
    return name if kind is KeyKind.ITEM_PIECE else b"%b/head/%b" % (prefix, name)


def tracks_parts(root: bytes) -> bool:
    """Return whether this root changes whenever a part is added.

    That of a set does not. Its version only tells coordinators whether their cache is valid.
    """
    return not root.startswith(SET_ROOT)
