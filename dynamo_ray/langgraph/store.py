"""A LangGraph store: long-term memory that an agent shares between conversations."""

import asyncio
import warnings
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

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

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.blocking.client import Client
from dynamo_ray.errors import BadRequestError, WrongTypeError, steps
from dynamo_ray.langgraph import layout, matching
from dynamo_ray.langgraph.activity import POLL_S
from dynamo_ray.langgraph.connection import CALL_KEYS, connection_to
from dynamo_ray.langgraph.items import Items, Stored

FILTER_BATCH = 100
NO_SEMANTIC_SEARCH = (
    "DynamoRayStore has no semantic search, so it cannot rank by a query; use a filter,"
    " or pass ignore_query=True to accept items in the order of their keys"
)


class DynamoRayStore(BaseStore):
    """A LangGraph store on exact keys, for a Client or an AsyncClient.

    All keys begin with `prefix`. `ttl` sets the default TTL of items, in minutes. A search
    with a filter reads at most `max_scanned` items. There is no semantic search, so a `query` is
    ignored with a warning. `ignore_query=True` silences the warning, and False makes it an error.
    """

    supports_ttl = True
    index_config = None  # by which callers tell that one of LangGraph's stores has no index

    def __init__(
        self,
        client: Client[Any] | AsyncClient[Any],
        *,
        prefix: str = "langgraph",
        ttl: TTLConfig | None = None,
        max_scanned: int = 10_000,
        ignore_query: bool | None = None,
    ) -> None:
        if ttl is not None and not isinstance(ttl, Mapping):
            raise WrongTypeError(f"ttl must be a TTLConfig; pass {{'default_ttl': {ttl!r}}}")
        self._connection = connection_to(client)
        self._items = Items(self._connection)
        self._cancelled: set[object] = set()  # one for each batch that goes on without its caller
        self._prefix = layout.check_prefix(prefix)
        self._max_scanned, self._ignore_query = max_scanned, ignore_query
        self.ttl_config = ttl

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        """Run a batch of operations: reads first, then writes. The last write to an item wins."""
        return self._connection.run(self._batch(list(ops), list(self._cancelled)))

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        batch, earlier, has_ended = list(ops), list(self._cancelled), False
        token = object()

        async def work() -> list[Result]:
            nonlocal has_ended
            try:
                return await self._batch(batch, earlier)
            finally:
                has_ended = True
                self._cancelled.discard(token)

        try:
            return await self._connection.arun(work())
        except asyncio.CancelledError:
            if any(isinstance(op, PutOp) for op in batch):
                self._cancelled.add(token)
            if has_ended:
                self._cancelled.discard(token)
            raise

    async def _batch(self, ops: Sequence[Op], earlier: Sequence[object]) -> list[Result]:
        # A put whose caller was cancelled goes on, and must not overwrite that caller's next one.
        while self._cancelled.intersection(earlier):
            await self._connection.sleep(POLL_S)
        for op in ops:
            validate_op_namespace(op)
        keys = {
            at: await self._key(op) for at, op in enumerate(ops) if isinstance(op, GetOp | PutOp)
        }
        found = await self._items.read(keys[at] for at in keys if isinstance(ops[at], GetOp))
        results: list[Result] = []
        refreshed: list[Stored] = []
        puts: dict[bytes, PutOp] = {}
        for at, op in enumerate(ops):
            if isinstance(op, GetOp):
                stored = found.get(keys[at])
                results.append(None if stored is None else stored.as_item(Item))
                refreshed += [stored] if stored is not None and op.refresh_ttl else []
            elif isinstance(op, SearchOp):
                matches = await self._search(op)
                results.append([stored.as_item(SearchItem) for stored in matches])
                refreshed += matches if op.refresh_ttl else []
            elif isinstance(op, ListNamespacesOp):
                results.append(await self._list_namespaces(op))
            elif isinstance(op, PutOp):
                puts[keys[at]] = op
                results.append(None)
            else:
                raise WrongTypeError(f"{op!r} is not an operation of LangGraph's stores")
        await self._items.refresh(refreshed)
        with steps.reported():
            if len(puts) > 1:  # one request can succeed for some of them
                steps.note("began to change the items")
            await self._items.write({key: op for key, op in puts.items() if op.value is not None})
            await self._items.delete([key for key, op in puts.items() if op.value is None])
        return results

    async def _key(self, op: GetOp | PutOp) -> bytes:
        return await self._items.locate(layout.item_key(self._prefix, op.namespace, str(op.key)))

    async def _search(self, op: SearchOp) -> list[Stored]:
        if op.query and not self._ignore_query:
            if self._ignore_query is not None:
                raise NotImplementedError(NO_SEMANTIC_SEARCH)
            warnings.warn(NO_SEMANTIC_SEARCH, stacklevel=1)
        end = _end_of_page(op)
        labels, wanted = tuple(op.namespace_prefix), op.filter or {}
        prefix = layout.items_prefix(self._prefix, labels)
        if not wanted and len(prefix) <= layout.KEPT_BYTES:
            keys = await self._connection.keys(prefix, limit=end)
            return list((await self._items.read(keys[op.offset :])).values())
        matching.check_filter(wanted)
        matches: list[Stored] = []
        after, scanned = None, 0
        while len(matches) < end:
            limit = min(max(FILTER_BATCH, scanned), CALL_KEYS, self._max_scanned - scanned)
            keys = await self._connection.keys(prefix[: layout.KEPT_BYTES], after, max(limit, 1))
            if not keys:
                break
            after, scanned = keys[-1], scanned + len(keys)
            if scanned > self._max_scanned:
                raise BadRequestError(
                    f"the filter would have to read more than {self._max_scanned:,} items;"
                    " search a longer namespace prefix, or raise max_scanned"
                )
            matches += [
                item
                for item in (await self._items.read(keys)).values()
                if item.namespace[: len(labels)] == labels
                and matching.matches_filter(item.fields["value"], wanted)
            ]
        return matches[op.offset : end]

    async def _list_namespaces(self, op: ListNamespacesOp) -> list[tuple[str, ...]]:
        """List namespaces by scanning item keys, skipping ahead within large namespaces."""
        end, conditions = _end_of_page(op), op.match_conditions or ()
        prefix = layout.items_prefix(self._prefix, matching.fixed_prefix(conditions))
        found: set[tuple[str, ...]] = set()
        after = None
        while keys := await self._connection.keys(prefix[: layout.KEPT_BYTES], after, CALL_KEYS):
            hashed = await self._items.read_without_values(k for k in keys if layout.HASH_TAG in k)
            named = {layout.namespace_of_item(key) for key in keys if layout.HASH_TAG not in key}
            for namespace in named | {item.namespace for item in hashed.values()}:
                if all(matching.matches_namespace(namespace, one) for one in conditions):
                    found.add(namespace[: op.max_depth])
            after = layout.after_items_beside(keys[-1])
        return sorted(found)[op.offset : end]


def _end_of_page(op: SearchOp | ListNamespacesOp) -> int:
    if op.limit < 0 or op.offset < 0:
        raise BadRequestError(f"limit and offset must be 0 or more, not {op.limit} and {op.offset}")
    return op.offset + op.limit
