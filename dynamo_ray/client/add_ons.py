"""Mixins that give the client classes the methods of add-ons, such as `shared_set`.

Each add-on declares the client methods that it needs as a Protocol, and calls them on `_raw`, the
view of the client that bypasses the codec.
"""

from collections.abc import Sequence
from typing import Any, cast

from dynamo_ray.add_ons.crdt.async_types import AsyncSharedValues
from dynamo_ray.add_ons.crdt.blocking_types import SharedValues
from dynamo_ray.add_ons.crdt.deleting import BatchWriter, delete_if_shared, delete_many
from dynamo_ray.add_ons.crdt.key import LazyCrdtKey
from dynamo_ray.add_ons.first_seen.api import AsyncFirstSeen, FirstSeen
from dynamo_ray.add_ons.rows import records
from dynamo_ray.client.results import Found, Written


def exact_namespaces() -> dict[bytes, str]:
    """Return the prefixes under which add-ons keep exact keys apart, with their names."""
    from dynamo_ray.add_ons.redis.logic.databases import PREFIXES

    return {prefix: f"redis {number}" for number, prefix in enumerate(PREFIXES) if prefix}


class AsyncClientAddOns(AsyncSharedValues):
    """Adds CRDT sets, dicts and flags to AsyncClient.

    A plain put or delete that would destroy a CRDT raises WrongTypeError. This check costs a read,
    so it covers only the keys that this client has recently used as CRDTs.
    """

    async def _delete_if_shared(self, key: bytes, found: Found) -> Written | None:
        return await delete_if_shared(self._raw, key, found)

    async def _delete_listed(self, keys: Sequence[bytes]) -> dict[Any, Written]:
        return await delete_many(cast(BatchWriter, self._raw), keys)

    async def _forget_tables(self, prefix: bytes) -> None:
        for table in await records.tables_within(self._raw, prefix):
            await records.forget_if_empty(self._raw, table)


class LazyClientAddOns(AsyncClientAddOns):
    """Makes the CRDTs of an AsyncClient that has yet to connect do so at their first call."""

    _key_class = LazyCrdtKey


class ClientAddOns(SharedValues):
    """Adds `shared_set`, `shared_dict` and `shared_flag` to Client."""


class AsyncExactAddOns(AsyncFirstSeen):
    """Adds the deduplication methods `first_seen` and `forget_seen` to `AsyncClient.exact`."""


class ExactAddOns(FirstSeen):
    """Adds the deduplication methods `first_seen` and `forget_seen` to `Client.exact`."""
