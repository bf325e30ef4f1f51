"""Recognises the exact keys that make sense only together, so that a restore keeps them whole.

A *composite* is a set of `first_seen`, or a thread or item of LangGraph. Readers start at its
*root* key, which leads them to its *parts*.

                 root                              parts
    first_seen   dynamo-ray:first-seen:id:NAME     dynamo-ray:first-seen:log:HASH-OF-NAME:…
    thread       PREFIX/head/THREAD                PREFIX/data/THREAD/AREA/…
    item         PREFIX/item/…                     PREFIX/piece/HASH-OF-ROOT/…
"""

from __future__ import annotations

import re
from hashlib import blake2b, sha256

SET_ROOT = b"dynamo-ray:first-seen:id:"
_SET_PART = re.compile(rb"dynamo-ray:first-seen:log:([0-9a-f]{32}):")
_THREAD_ROOT = re.compile(rb"[^/]+/head/[^/]*")
_THREAD_PART = re.compile(rb"([^/]+)/data/([^/]*)/[0-9a-f]{20}/(?:page/|value/|renewed\Z)")
_ITEM_ROOT = re.compile(rb"[^/]+/item/")
_ITEM_PART = re.compile(rb"[^/]+/piece/([0-9a-f]{64})/")


def composite_of_root(key: bytes) -> bytes | None:
    """Return an id of the composite whose root is `key`, or None if it is not a root."""
    if key.startswith(SET_ROOT):
        return blake2b(key.removeprefix(SET_ROOT), digest_size=16).hexdigest().encode()
    if _ITEM_ROOT.match(key):
        return sha256(key).hexdigest().encode()
    return key if _THREAD_ROOT.fullmatch(key) else None


def composite_of_part(key: bytes) -> bytes | None:
    """Return the id of the composite of which `key` is a part, or None if it is not a part."""
    if found := _SET_PART.match(key) or _ITEM_PART.match(key):
        return found[1]
    found = _THREAD_PART.match(key)
    return b"%b/head/%b" % (found[1], found[2]) if found else None


def tracks_parts(root: bytes) -> bool:
    """Return whether this root changes whenever a part is added.

    That of a set does not. Its version only tells coordinators whether their cache is valid.
    """
    return not root.startswith(SET_ROOT)
