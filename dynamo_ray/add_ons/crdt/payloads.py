"""Decodes and merges stored CRDTs (shared sets, dicts and flags) for gets, scans and dumps."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgpack

from dynamo_ray.add_ons.crdt.encoding import DAMAGED, decode, encode
from dynamo_ray.add_ons.crdt.logic.entries import FLAG, Field, Item, fields_in, items_in, shown_kind
from dynamo_ray.add_ons.crdt.logic.header import is_shared
from dynamo_ray.add_ons.crdt.logic.value import Entry, Kind, merge
from dynamo_ray.errors import WrongTypeError
from dynamo_ray.resolvers import Sibling


def shared_contents(value: bytes | None) -> frozenset[Item] | dict[str, Any] | bool | None:
    """Decode the value of a shared set, dict or flag into a frozenset, dict or bool.

    `value` comes from `get`, `scan`, a dump or `read_dataset`. Returns None if it is a plain value.
    """
    if value is None or not is_shared(value):
        return None
    decoded = decode(value)
    match shown_kind(decoded):
        case Kind.SET:
            return items_in(decoded.entries(), None)
        case Kind.DICT:
            return dict_of(decoded.entries())
        case Kind.FLAG:
            return FLAG in decoded.entries()


def unpacked(field: Field) -> Any:
    return msgpack.unpackb(field, strict_map_key=False) if isinstance(field, bytes) else field


def dict_of(entries: Iterable[Entry], unpack: Callable[[Field], Any] = unpacked) -> dict[str, Any]:
    try:
        return {name: unpack(field) for name, field in fields_in(entries).items()}
    except ValueError, TypeError:
        raise WrongTypeError(DAMAGED) from None


def merged_payload(payloads: Iterable[bytes]) -> bytes:
    """Merge a CRDT's encoded siblings into one value. The result is safe to copy to another key."""
    return encode(merge(map(decode, payloads)))


def compacted(siblings: tuple[Sibling, ...], max_bytes: int | None = None) -> tuple[Sibling, ...]:
    """Return `siblings` with all CRDT states merged into a single sibling, which comes first.

    The merged value is self-contained, so it can be exported or copied. The siblings are returned
    unchanged if one is damaged or has a newer format, or if the result would exceed `max_bytes`.
    """
    shared = [sibling for sibling in siblings if is_shared(sibling.value)]
    if not shared:
        return siblings
    try:
        # Even a single sibling is rewritten, because it may record details of its key's clock.
        value = merged_payload(one.value for one in shared)
        shared_contents(value)
    except WrongTypeError:
        return siblings
    if max_bytes is not None and len(value) > max_bytes:
        return siblings
    merged = Sibling(value, max(one.wall_ms for one in shared))
    return (merged, *(sibling for sibling in siblings if not is_shared(sibling.value)))


def check_plain(values: Sequence[bytes], is_delete: bool = False) -> None:
    """Protect a CRDT from plain writes: raise WrongTypeError if a key's `values` are all CRDTs."""
    # A plain sibling among them means that an addition has hit a plain key. A put repairs that.
    if values and all(map(is_shared, values)):
        advice = (
            "empty it with clear(), or call delete_key()"
            if is_delete
            else "change it through shared_set, shared_dict or shared_flag, or use another key"
        )
        raise WrongTypeError(f"the key holds a shared set, dict or flag; {advice}")
