"""Recognises the internal keys of add-on features. Used by restores and the Redis port.

    first_seen   dynamo-ray:first-seen:…                               first_seen/logic/keys.py
    Redis        dynamo-ray:script:SHA1                                redis/commands/scripts.py
                 dynamo-ray:first-seen:db:NUMBER:KEY                   redis/logic/databases.py
    datasets     dynamo-ray:columns:PREFIX                             rows/catalog.py
    LangGraph    PREFIX/head/THREAD, PREFIX/turn/THREAD[/RUN],         langgraph/layout.py
                 PREFIX/data/THREAD/AREA/…, PREFIX/item/…/!NAME,
                 PREFIX/piece/HASH/VERSION/NAME/INDEX

A user's key, such as `repository/head/main`, can match a LangGraph pattern, because PREFIX is
arbitrary. Only the value then shows whose key it is. The patterns are repeated here because the
package langgraph/ cannot be imported unless LangGraph is installed.

A *composite* is an object stored in several keys. Its *root* key points to the others, its *parts*:

    composite                      root                             parts
    first_seen deduplication set   dynamo-ray:first-seen:id:NAME    dynamo-ray:first-seen:log:…
    LangGraph thread               PREFIX/head/THREAD               PREFIX/data/…
    LangGraph store item           PREFIX/item/…                    PREFIX/piece/…
"""

from enum import Enum, auto
from hashlib import sha256

from dynamo_ray.add_ons.first_seen.logic.keys import (
    ID_PREFIX,
    LOG_PREFIX,
    PREFIX,
    logs_of,
    set_of_log,
)

SETS_PREFIX = PREFIX
# Redis' databases from 1 on. They lie under SETS_PREFIX, where no Redis client can ever have stored
# a key of its own.
DATABASES_PREFIX = SETS_PREFIX + b"db:"
SCRIPTS_PREFIX = b"dynamo-ray:script:"
COLUMNS_PREFIX = b"dynamo-ray:columns:"
TURN_TAG = "dynamo-ray:turn:"  # begins the value of a turn's lease
LOCK_TAG = "dynamo-ray-lock-"  # in the value of a lock, after its host and process id
# LangGraph lists the keys under these, and would fail on those of another program.
RESERVED = tuple(b"langgraph/%b/" % kind for kind in b"head turn data item piece".split())
RANDOM_DIGITS, SET_DIGITS, SHA1_DIGITS, SHA256_DIGITS = 20, 32, 40, 64
_HASH_TAG = b"\xff\xff"  # before the hash that ends a shortened key
_ITEM_START = b'{"format":'
_LENGTH_BYTES = {0xD9: 1, 0xDA: 2, 0xDB: 4}  # after each of msgpack's tags for a long string


class KeyKind(Enum):
    SET_ID = auto()
    SET_LOG = auto()
    SCRIPT = auto()
    HEAD = auto()
    TURN = auto()
    HEARTBEAT = auto()
    THREAD_DATA = auto()
    ITEM = auto()
    ITEM_PIECE = auto()


AMBIGUOUS = frozenset({KeyKind.HEAD, KeyKind.TURN, KeyKind.HEARTBEAT, KeyKind.ITEM})
"""The kinds whose names another program may well use."""


def kind_of(key: bytes) -> KeyKind | None:
    """Return which kind of internal record `key` names, such as a Redis script, or None.

    Recognises the keys of LangGraph data, Redis scripts and the deduplication API, by name alone.
    """
    if key.startswith(PREFIX):
        if key.startswith(ID_PREFIX):
            return KeyKind.SET_ID
        is_log = key.startswith(LOG_PREFIX) and _is_hex(set_of_log(key), SET_DIGITS)
        return KeyKind.SET_LOG if is_log else None
    if key.startswith(SCRIPTS_PREFIX) and _is_hex(key[len(SCRIPTS_PREFIX) :], SHA1_DIGITS):
        return KeyKind.SCRIPT
    return _langgraph_kind(key.split(b"/")) if b"/" in key and key[:1] != b"/" else None


def _langgraph_kind(parts: list[bytes]) -> KeyKind | None:
    match parts[1:]:
        case [b"head", _]:
            return KeyKind.HEAD
        case [b"turn", _]:
            return KeyKind.TURN
        case [b"turn", _, run] if _is_hex(run[-RANDOM_DIGITS:], RANDOM_DIGITS):
            return KeyKind.HEARTBEAT
        case [b"data", _, area, b"renewed"] | [b"data", _, area, b"page" | b"value", _, *_]:
            return KeyKind.THREAD_DATA if _is_hex(area, RANDOM_DIGITS) else None
        case [b"item", *_, name]:
            is_item = name.startswith(b"!") or name[:-SHA256_DIGITS].endswith(_HASH_TAG)
            return KeyKind.ITEM if is_item else None
        case [b"piece", item, version, name, index] if version.isdigit() and index.isdigit():
            is_piece = _is_hex(item, SHA256_DIGITS) and _is_hex(name, RANDOM_DIGITS)
            return KeyKind.ITEM_PIECE if is_piece else None
    return None


def is_value_of(kind: KeyKind, value: bytes) -> bool:
    """Return whether `value` looks like what the LangGraph add-on stores in this `kind` of key."""
    if kind is KeyKind.HEAD:
        return _is_head(value)
    if kind is KeyKind.TURN:
        return value.startswith(TURN_TAG.encode())
    if kind is KeyKind.ITEM:
        rest = value[len(_ITEM_START) : 64].lstrip(b"0123456789")
        return value.startswith(_ITEM_START) and rest.startswith(b',"namespace":[')
    return not value


def _is_head(value: bytes) -> bool:
    """Return whether `value` begins like the msgpack record that describes a LangGraph thread."""
    if len(value) < 6 or value[0] != 0x92 or value[2:4] != b"\xdc\x00":
        return False
    area = _area_at(value)
    return _is_hex(value[area : area + RANDOM_DIGITS], RANDOM_DIGITS) and value[area - 1] == 0xB4


def _area_at(value: bytes) -> int:
    """Return the offset of the first area's name in a thread's head."""
    start = 6 + _LENGTH_BYTES.get(value[5], 0)
    return start + (int.from_bytes(value[6:start]) if start > 6 else value[5] & 0x1F) + 1


def _is_hex(text: bytes, digits: int) -> bool:
    return len(text) == digits and not text.strip(b"0123456789abcdef")


def composite_of_root(key: bytes) -> bytes | None:
    """Return the id of the multi-key object whose main key (the one read first) is `key`, or None.

    Such an object is a LangGraph thread or store item, or a deduplication set of `first_seen`.
    """
    kind = kind_of(key)
    if kind is KeyKind.SET_ID:
        return set_of_log(logs_of(key.removeprefix(ID_PREFIX)))
    if kind is KeyKind.ITEM:
        return sha256(key).hexdigest().encode()
    return key if kind is KeyKind.HEAD else None


def composite_of_part(key: bytes) -> bytes | None:
    """Return the id of the larger object of which `key` stores a piece, or None.

    Some objects, such as LangGraph threads, are stored as one main key plus keys for their pieces.
    The main key does not count as a piece.
    """
    kind = kind_of(key)
    if kind is KeyKind.SET_LOG:
        return set_of_log(key)
    if kind is not KeyKind.THREAD_DATA and kind is not KeyKind.ITEM_PIECE:
        return None
    prefix, _, name, _ = key.split(b"/", 3)
    return name if kind is KeyKind.ITEM_PIECE else b"%b/head/%b" % (prefix, name)


def data_prefixes(root: bytes, value: bytes) -> tuple[bytes, ...]:
    """Return the key prefixes under which a LangGraph thread with this head lists its data."""
    if kind_of(root) is not KeyKind.HEAD or not _is_head(value):
        return ()
    prefix, _, name = root.split(b"/")
    first = _area_at(value)  # that of values; that of pages follows
    areas = (value[at : at + RANDOM_DIGITS] for at in (first, first + RANDOM_DIGITS + 1))
    return tuple(b"%b/data/%b/%b/" % (prefix, name, area) for area in areas)


def tracks_parts(root: bytes) -> bool:
    """Return whether the header key `root` changes whenever data is added to the object it heads.

    Some objects are stored as a header key that points to data keys. Adding data rewrites the
    header of a LangGraph thread or store item, but not that of a deduplication set.
    """
    return not root.startswith(ID_PREFIX)


def is_thread_or_set(key: bytes) -> bool:
    """Return whether `key` is the header of a LangGraph thread or of a set of already seen items.

    Both are stored as a header key that points to data keys. The sets back the deduplication API.
    """
    return key.startswith(ID_PREFIX) or composite_of_root(key) == key
