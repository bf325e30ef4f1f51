"""Says which keys belong to an object of several keys (add_ons/keys.py), given its root's value.

Parts are written before the root that refers to them, and are deleted only after the root has got
another `identity`. So the parts that are read between two reads of one identity are complete.

The formats are those of langgraph/threads/records.py, langgraph/items.py and first_seen/logic/.
The package langgraph/ cannot be imported unless LangGraph is installed.
"""

import json
import re
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgpack

from dynamo_ray.add_ons.keys import KeyKind, composite_of_root, data_prefixes, is_value_of, kind_of
from dynamo_ray.admin.add_ons import set_keys

HEAD_FORMATS = range(1, 5)
MAX_PAGES = 10**12 - 1  # the key of a page has this number minus the page's position
PIECES, PIECES_WITHIN = b'"pieces":[', 100  # the last field of an item
DEFAULT_PREFIX = b"langgraph"
# Stricter than `kind_of`, which accepts names that other programs may well use.
_WRITTEN_PART = re.compile(
    rb"[^/]+/(piece/[0-9a-f]{64}/\d+/[0-9a-f]{20}/\d+|data/[^/]*/[0-9a-f]{20}/"
    rb"(renewed|value/\d{12}/\d{12}/\d+|page/[^/]*/\d{12}/\d+/[^/]*/[^/]*/\d+/[^/]*))"
)


class Parts(NamedTuple):
    """The parts of an object: first those `named`, then those that `choose` finds in a listing."""

    identity: Hashable
    named: Sequence[bytes] = ()
    prefix: bytes = b""
    """The keys to list after the named ones were read, if any."""
    choose: Callable[[list[bytes]], list[bytes]] = list


def parts_named_by(root: bytes, value: bytes) -> Parts | None:
    """Return the parts of the object whose root has this value, or None if it is no such value."""
    kind = kind_of(root)
    if kind is KeyKind.SET_ID:
        return _of_set(root, value) if set_keys.is_id(value) else None
    if kind is not None and is_value_of(kind, value):
        with suppress(ValueError, TypeError, LookupError):
            return _of_item(root, value) if kind is KeyKind.ITEM else _of_thread(root, value)
    return None


def is_written_part(key: bytes) -> bool:
    """Return whether each field of a name is as LangGraph's add-on writes it for a part."""
    return _WRITTEN_PART.fullmatch(key) is not None


def void_marker_of(part: bytes) -> bytes:
    """Return the key that exists while the log with this part is being deleted."""
    return part[: part.rindex(b":") + 1] + set_keys.VOID


def _of_set(root: bytes, id_: bytes) -> Parts:
    log = b"%b%b:" % (set_keys.logs_of(root.removeprefix(set_keys.ID_PREFIX)), id_)
    named = [log + set_keys.CHECKSUM, log + set_keys.VOID]  # the log must cover its checksum

    def choose(listed: list[bytes]) -> list[bytes]:
        # A listing may miss a new segment, and yet show the one after it.
        segments = {key for key in listed if key not in named}
        last = max((int(x) for key in segments if (x := key[len(log) :]).isdigit()), default=-1)
        between = range(last + 1) if last < 2 * len(segments) + 1000 else ()
        return sorted(segments.union(b"%b%012d" % (log, number) for number in between))

    return Parts(id_, named, log, choose)


def _of_item(root: bytes, value: bytes) -> Parts:
    fields = json.loads(value) if PIECES in value[-PIECES_WITHIN:] else {}
    name, count = fields.get("pieces", ("", 0))
    start = b"%b/piece/%b/" % (root.partition(b"/")[0], composite_of_root(root) or b"")
    return Parts(name, [b"%b%b/%d" % (start, str(name).encode(), at) for at in range(count)])


def _of_thread(root: bytes, value: bytes) -> Parts | None:
    number, head, *_ = msgpack.unpackb(value, raw=True)
    if number not in HEAD_FORMATS:
        return None
    values, pages = data_prefixes(root, value)
    epoch, has_values, value_count = head[7], head[9], head[10]
    root_pages, nested_pages = int(head[14][0]), int(head[15][0])

    def is_committed(key: bytes) -> bool:
        # Later pages would have the same positions as those that the restored thread writes next.
        with suppress(ValueError):
            if key.startswith(values + b"value/"):
                return tuple(map(int, key.split(b"/")[5:7])) < (epoch, value_count)
            if key.startswith(pages + b"page/"):
                namespace, inverted = key.split(b"/")[5:7]
                return MAX_PAGES - int(inverted) <= (nested_pages if namespace else root_pages)
        return False

    has_parts = has_values or root_pages or nested_pages
    prefix = values[: values.rindex(b"/", 0, -1) + 1] if has_parts else b""
    return Parts((values, pages), (), prefix, lambda listed: list(filter(is_committed, listed)))
