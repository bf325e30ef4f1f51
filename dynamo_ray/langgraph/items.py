"""Stores each LangGraph item in one linearizable key, and a very large value in extra chunk keys.

A put first writes the immutable chunks ("pieces"), then replaces the item by compare-and-set.
"""

import base64
import json
import math
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, NamedTuple, TypeVar

from langgraph.store.base import Item, PutOp, SearchItem

from dynamo_ray.client.results import ExactFound
from dynamo_ray.errors import (
    BadRequestError,
    KeyTooLargeError,
    OverloadedError,
    WrongTypeError,
    steps,
)
from dynamo_ray.langgraph import item_values, layout
from dynamo_ray.langgraph.connection import ExactConnection, new_backoff
from dynamo_ray.langgraph.errors import UnreadableDataError
from dynamo_ray.langgraph.threads.records import check_format
from dynamo_ray.langgraph.threads.thread import MOST_EXTRA_S, random_name
from dynamo_ray.process import runtime

FORMAT, NEWEST_FORMAT = 1, 2  # format 1 is for items that are plain JSON in one key
AnyItem = TypeVar("AnyItem", Item, SearchItem)

# An item is stored for this share of its lifetime longer, so that only some reads have to renew it.
EXTRA_SHARE = 0.1
PIECES_OUTLIVE_S = 60.0  # they are written and renewed before their item


class Stored(NamedTuple):
    """An item as it was read: its key, its decoded JSON, and the key's version and lifetime."""

    key: bytes
    fields: dict[str, Any]
    version: int
    left_s: float | None

    @property
    def namespace(self) -> tuple[str, ...]:
        return tuple(self.fields["namespace"])

    @property
    def pieces(self) -> list[bytes]:
        name, count = self.fields.get("pieces", ("", 0))
        return [layout.item_piece(self.key, name, index) for index in range(count)]

    def as_item(self, kind: type[AnyItem]) -> AnyItem:
        return kind(
            namespace=self.namespace,
            key=self.fields["key"],
            value=self.fields["value"],
            created_at=datetime.fromisoformat(self.fields["created_at"]),
            updated_at=datetime.fromisoformat(self.fields["updated_at"]),
        )


class Items:
    """Reads and writes the items of a LangGraph store in the cluster's linearizable keys."""

    def __init__(self, connection: ExactConnection) -> None:
        self._connection = connection

    async def locate(self, whole: bytes) -> bytes:
        """Return an item's storage key: its full key `whole`, shortened by hashing if too long."""
        if len(whole) <= layout.LONGEST_KEY:
            return whole
        short = layout.shortened(whole)
        try:
            found = await self._connection.get_many([whole, short])
        except KeyTooLargeError:
            return short
        # A short one may have been restored from a cluster with a lower limit.
        return short if short in found else whole

    async def read(self, keys: Iterable[bytes]) -> dict[bytes, Stored]:
        """Return the items that exist, in the order of `keys`."""
        found = await self.read_without_values(keys)
        items = {key: await self._with_value(item) for key, item in found.items()}
        return {key: item for key, item in items.items() if item is not None}

    async def read_without_values(self, keys: Iterable[bytes]) -> dict[bytes, Stored]:
        wanted = dict.fromkeys(keys)
        found = await self._connection.get_many(wanted)
        return {key: _decode(key, found[key]) for key in wanted if key in found}

    async def write(self, puts: Mapping[bytes, PutOp]) -> None:
        """Write items, keeping the creation time of those that already exist."""
        backoff = new_backoff()
        while puts:
            old = await self.read_without_values(puts)
            versions = {key: old[key].version if key in old else 0 for key in puts}
            new = {key: _encode(key, op, old.get(key)) for key, op in puts.items()}
            by_lifetime: dict[float | None, dict[bytes, bytes]] = {}
            for key, (item, pieces) in new.items():
                ttl_s = _lifetime_s(puts[key])
                stored_s = ttl_s and _stored_s(ttl_s)
                await self._connection.put_many(pieces, stored_s and stored_s + PIECES_OUTLIVE_S)
                by_lifetime.setdefault(stored_s, {})[key] = item
            written: set[bytes] = set()
            for stored_s, items in by_lifetime.items():
                written |= await self._connection.put_many(items, stored_s, versions)
            if written:
                steps.note("wrote the new values")
            for key, (_, pieces) in new.items():
                if ours := [*pieces, *(old[key].pieces if key in old else ())]:
                    await self._collect_garbage(key, ours)
            puts = {key: op for key, op in puts.items() if key not in written}
            if puts and not await self._connection.pause(backoff):
                raise OverloadedError(1, "other programs keep changing the same item")

    async def delete(self, keys: list[bytes]) -> None:
        old = await self.read_without_values(keys)
        await self._connection.delete_many(old)
        steps.note("deleted the items")
        for key, item in old.items():
            if item.pieces:
                await self._collect_garbage(key, item.pieces)

    async def refresh(self, items: Iterable[Stored]) -> None:
        """Renew the TTL of LangGraph store items, so that each has at least its full TTL left."""
        by_lifetime: dict[float, dict[bytes, int]] = {}
        for item in items:
            ttl_s = item.fields["ttl_s"]
            if ttl_s is not None and item.left_s is not None and item.left_s < ttl_s:
                stored_s = _stored_s(ttl_s)
                await self._connection.renew_many(item.pieces, stored_s + PIECES_OUTLIVE_S)
                by_lifetime.setdefault(stored_s, {})[item.key] = item.version
        for stored_s, versions in by_lifetime.items():
            await self._connection.renew_many(versions, stored_s, versions)

    async def _with_value(self, item: Stored) -> Stored | None:
        """Return `item` with its value loaded. If a write interferes, read the item again."""
        while pieces := item.pieces:
            found = await self._connection.get_many(pieces, lambda _: layout.PIECE_BYTES)
            if len(found) == len(pieces):
                packed = b"".join(found[key].value or b"" for key in pieces)
                return item._replace(fields=item.fields | {"value": item_values.loads(packed)})
            current = (await self.read_without_values([item.key])).get(item.key)
            if current is None:
                return None
            if current.pieces == pieces:
                raise UnreadableDataError(
                    f"a part of the item {item.fields['key'][:100]!r} is missing;"
                    " restore its keys from a backup, or put the item again"
                )
            item = current
        if "packed" in item.fields:
            item.fields["value"] = item_values.loads(base64.b64decode(item.fields["packed"]))
        return item

    async def _collect_garbage(self, key: bytes, ours: list[bytes]) -> None:
        """Delete a large item's leftover value chunks, except those a concurrent put may need."""
        listed = await self._connection.keys(layout.item_pieces(key))
        item = (await self.read_without_values([key])).get(key)
        # Version 0, that of a missing item, is the only one that can return.
        possible, used = (0, item.version if item else 0), item.pieces if item else []
        await self._connection.delete_many(
            piece
            for piece in listed
            if piece not in used
            and (piece in ours or layout.version_of_piece(piece) not in possible)
        )


def _lifetime_s(op: PutOp) -> float | None:
    if op.ttl is not None and not 0 < op.ttl < math.inf:
        raise BadRequestError(f"ttl must be a positive number of minutes, not {op.ttl!r}")
    return None if op.ttl is None else 60 * op.ttl


def _stored_s(ttl_s: float) -> float:
    return ttl_s + min(EXTRA_SHARE * ttl_s, MOST_EXTRA_S)


def _decode(key: bytes, found: ExactFound) -> Stored:
    fields = json.loads(found.value or b"")
    check_format(fields.get("format"), NEWEST_FORMAT)
    return Stored(key, fields, found.version, found.left_s)


def _encode(key: bytes, op: PutOp, old: Stored | None) -> tuple[bytes, dict[bytes, bytes]]:
    """Return (encoded item, {chunk key: chunk}). Only an item with a large value has chunks."""
    now = datetime.fromtimestamp(runtime.wall_s(), UTC).isoformat()
    fields = {
        "format": FORMAT,
        "namespace": op.namespace,
        "key": str(op.key),
        "created_at": now if old is None else old.fields["created_at"],
        "updated_at": now,
        "ttl_s": _lifetime_s(op),
    }
    size = layout.PIECE_BYTES
    try:
        value = dict(op.value if op.value is not None else {})
        if item_values.is_json(value) and len(plain := _json(fields, value=value)) <= size:
            return plain, {}
        packed = item_values.dumps(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise WrongTypeError(
            f"the item {str(op.key)[:100]!r} cannot be stored ({error}); convert its value to a"
            " dict of values that a checkpoint could hold"
        ) from error
    fields["format"] = NEWEST_FORMAT
    if len(packed) <= size // 2:
        return _json(fields, packed=base64.b64encode(packed).decode()), {}
    # The expected version in each chunk's key tells cleanup whether this put can still succeed.
    name = f"{0 if old is None else old.version}/{random_name()}"
    pieces = {
        layout.item_piece(key, name, index): packed[start : start + size]
        for index, start in enumerate(range(0, len(packed), size))
    }
    return _json(fields, pieces=(name, len(pieces))), pieces


def _json(fields: dict[str, Any], **more: Any) -> bytes:
    text = json.dumps(fields | more, ensure_ascii=False, separators=(",", ":"))
    return text.encode("utf-8", "surrogatepass")
