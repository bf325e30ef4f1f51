"""LangGraph's store interface, for memory that outlives a thread. Each item is one exact key."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple, TypeVar

from langgraph.store.base import (
    BaseStore,
    GetOp,
    Item,
    ListNamespacesOp,
    Op,
    PutOp,
    Result,
    SearchItem,
    SearchOp,
    TTLConfig,
    validate_op_namespace,
)

from dynamo_ray import runtime
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.blocking import Client
from dynamo_ray.errors import BadRequestError, OverloadedError, WrongTypeError
from dynamo_ray.langgraph import layout, matching
from dynamo_ray.langgraph.connection import CALL_KEYS, Backoff, connection_to
from dynamo_ray.langgraph.records import FORMAT, check_format

AnyItem = TypeVar("AnyItem", Item, SearchItem)

# An item is stored for this multiple of its lifetime, so that only some reads have to renew it.
LIFETIME_MARGIN = 1.1
FILTER_BATCH = 100


class Stored(NamedTuple):
    """An item as it was read: its key, its decoded JSON, and the key's version and lifetime."""

    key: bytes
    fields: dict[str, Any]
    version: int
    left_s: float | None

    def as_item(self, kind: type[AnyItem]) -> AnyItem:
        return kind(
            namespace=tuple(self.fields["namespace"]),
            key=self.fields["key"],
            value=self.fields["value"],
            created_at=datetime.fromisoformat(self.fields["created_at"]),
            updated_at=datetime.fromisoformat(self.fields["updated_at"]),
        )


class DynamoRayStore(BaseStore):
    """A LangGraph store that keeps JSON items in exact keys, with either kind of client.

    All keys begin with `prefix`. `ttl` sets the default lifetime of items, in minutes. A search
    with a filter reads at most `max_scanned` items. There is no semantic search: a search with a
    query is rejected, unless `ignore_query` is set.
    """

    supports_ttl = True

    def __init__(
        self,
        client: Client | AsyncClient,
        *,
        prefix: str = "langgraph",
        ttl: TTLConfig | None = None,
        max_scanned: int = 10_000,
        ignore_query: bool = False,
    ) -> None:
        if ttl is not None and not isinstance(ttl, Mapping):
            raise WrongTypeError(f"ttl must be a TTLConfig; pass {{'default_ttl': {ttl!r}}}")
        self._connection = connection_to(client)
        self._prefix = layout.check_prefix(prefix)
        self._max_scanned, self._ignore_query = max_scanned, ignore_query
        self.ttl_config = ttl

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        """Perform the reads among the operations, and then the last write to each item."""
        return self._connection.run(self._batch(list(ops)))

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        return await self._connection.arun(self._batch(list(ops)))

    async def _batch(self, ops: Sequence[Op]) -> list[Result]:
        for op in ops:
            validate_op_namespace(op)
        found = await self._read(self._key(op) for op in ops if isinstance(op, GetOp))
        results: list[Result] = []
        refreshed: list[Stored] = []
        puts: dict[bytes, PutOp] = {}
        for op in ops:
            if isinstance(op, GetOp):
                stored = found.get(self._key(op))
                results.append(None if stored is None else stored.as_item(Item))
                refreshed += [stored] if stored is not None and op.refresh_ttl else []
            elif isinstance(op, SearchOp):
                matches = await self._search(op)
                results.append([stored.as_item(SearchItem) for stored in matches])
                refreshed += matches if op.refresh_ttl else []
            elif isinstance(op, ListNamespacesOp):
                results.append(await self._list_namespaces(op))
            elif isinstance(op, PutOp):
                puts[self._key(op)] = op
                results.append(None)
            else:
                raise WrongTypeError(f"{op!r} is not an operation of LangGraph's stores")
        await self._refresh(refreshed)
        await self._write({key: op for key, op in puts.items() if op.value is not None})
        await self._connection.delete_many(key for key, op in puts.items() if op.value is None)
        return results

    def _key(self, op: GetOp | PutOp) -> bytes:
        return layout.item_key(self._prefix, op.namespace, op.key)

    async def _read(self, keys: Iterable[bytes]) -> dict[bytes, Stored]:
        """Return the items that exist, in the order of `keys`."""
        wanted = dict.fromkeys(keys)
        found = await self._connection.get_many(wanted)
        items = {}
        for key in wanted:
            if key in found:
                fields = json.loads(found[key].value or b"")
                check_format(fields.get("format"))
                items[key] = Stored(key, fields, found[key].version, found[key].left_s)
        return items

    async def _write(self, puts: Mapping[bytes, PutOp]) -> None:
        """Write items. Each is read first and written conditionally, to keep its creation time."""
        backoff = Backoff(self._connection)
        while puts:
            old = await self._read(puts)
            versions = {key: old[key].version if key in old else 0 for key in puts}
            by_lifetime: dict[float | None, dict[bytes, bytes]] = {}
            for key, op in puts.items():
                by_lifetime.setdefault(_lifetime_s(op), {})[key] = _encode(op, old.get(key))
            written: set[bytes] = set()
            for ttl_s, items in by_lifetime.items():
                stored_s = ttl_s and LIFETIME_MARGIN * ttl_s
                written |= await self._connection.put_many(items, stored_s, versions)
            puts = {key: op for key, op in puts.items() if key not in written}
            if puts and not await backoff.pause():
                raise OverloadedError(1, "other programs keep changing the same item")

    async def _refresh(self, items: Iterable[Stored]) -> None:
        """Renew the items that would otherwise expire within their lifetime from now."""
        by_lifetime: dict[float, dict[bytes, int]] = {}
        for item in items:
            ttl_s = item.fields["ttl_s"]
            if ttl_s is not None and item.left_s is not None and item.left_s < ttl_s:
                by_lifetime.setdefault(ttl_s, {})[item.key] = item.version
        for ttl_s, versions in by_lifetime.items():
            await self._connection.renew_many(versions, LIFETIME_MARGIN * ttl_s, versions)

    async def _search(self, op: SearchOp) -> list[Stored]:
        if op.query and not self._ignore_query:
            raise NotImplementedError(
                "this store has no semantic search; use a filter instead of the query,"
                " or pass ignore_query=True to get items in the order of their keys"
            )
        end = _end_of_page(op)
        prefix = layout.items_prefix(self._prefix, op.namespace_prefix)
        if not op.filter:
            keys = await self._connection.keys(prefix, limit=end)
            return list((await self._read(keys[op.offset :])).values())
        matching.check_filter(op.filter)
        matches: list[Stored] = []
        after, scanned = None, 0
        while len(matches) < end:
            limit = min(max(FILTER_BATCH, scanned), CALL_KEYS, self._max_scanned - scanned)
            keys = await self._connection.keys(prefix, after, max(limit, 1))
            if not keys:
                break
            after, scanned = keys[-1], scanned + len(keys)
            if scanned > self._max_scanned:
                raise BadRequestError(
                    f"the filter would have to read more than {self._max_scanned:,} items;"
                    " search a longer namespace prefix, or raise max_scanned"
                )
            items = (await self._read(keys)).values()
            matches += [i for i in items if matching.matches_filter(i.fields["value"], op.filter)]
        return matches[op.offset : end]

    async def _list_namespaces(self, op: ListNamespacesOp) -> list[tuple[str, ...]]:
        """List namespaces from the keys alone, skipping most items of the large ones."""
        end, conditions = _end_of_page(op), op.match_conditions or ()
        prefix = layout.items_prefix(self._prefix, matching.fixed_prefix(conditions))
        found: set[tuple[str, ...]] = set()
        after = None
        while keys := await self._connection.keys(prefix, after, CALL_KEYS):
            for namespace in set(map(layout.namespace_of_item, keys)):
                if all(matching.matches_namespace(namespace, one) for one in conditions):
                    found.add(namespace[: op.max_depth])
            after = layout.after_items_beside(keys[-1])
        return sorted(found)[op.offset : end]


def _end_of_page(op: SearchOp | ListNamespacesOp) -> int:
    if op.limit < 0 or op.offset < 0:
        raise BadRequestError(f"limit and offset must be 0 or more, not {op.limit} and {op.offset}")
    return op.offset + op.limit


def _lifetime_s(op: PutOp) -> float | None:
    if op.ttl is not None and not 0 < op.ttl < math.inf:
        raise BadRequestError(f"ttl must be a positive number of minutes, not {op.ttl!r}")
    return None if op.ttl is None else 60 * op.ttl


def _encode(op: PutOp, old: Stored | None) -> bytes:
    now = datetime.fromtimestamp(runtime.wall_s(), UTC).isoformat()
    ttl_s = _lifetime_s(op)
    try:
        fields = {
            "format": FORMAT,
            "namespace": op.namespace,
            "key": op.key,
            "value": {**op.value} if op.value is not None else {},
            "created_at": now if old is None else old.fields["created_at"],
            "updated_at": now,
            "ttl_s": ttl_s,
        }
        text = json.dumps(fields, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    except (TypeError, ValueError) as error:
        raise WrongTypeError(
            f"the item {op.key[:100]!r} is not a JSON object ({error}); convert its value first"
        ) from error
    return text.encode("utf-8", "surrogatepass")
