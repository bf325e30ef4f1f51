"""The shared set, dict and flag of an AsyncClient."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Any

from dynamo_ray.add_ons.crdt.change_queue import ChangeQueue
from dynamo_ray.add_ons.crdt.contents import (
    checked_fields,
    checked_items,
    checked_name,
    items_to_match,
    read_fields,
)
from dynamo_ray.add_ons.crdt.degraded import DegradedFlag
from dynamo_ray.add_ons.crdt.guard import OpenedKeys
from dynamo_ray.add_ons.crdt.key import CrdtKey, RawClient
from dynamo_ray.add_ons.crdt.logic import entries
from dynamo_ray.add_ons.crdt.logic.value import Kind
from dynamo_ray.add_ons.crdt.payloads import check_plain, dict_of
from dynamo_ray.add_ons.crdt.read_only import assignable, read_only
from dynamo_ray.client.arguments import Key, key_bytes, keys_bytes, ttl_ms_of
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.errors import DynamoError, WrongTypeError
from dynamo_ray.process import runtime

NO_DEFAULT: Any = object()


class _AsyncShared:
    def __init__(self, key: CrdtKey) -> None:
        self._key = key

    @property
    def degraded(self) -> bool:
        """True once a call of this handle has relied on a degraded read or write.

        Its result may then have been stale, and a removal may have missed items. The flag stays
        set, so open a new handle for the calls that you want to check.
        """
        return self._key.degraded.is_set

    async def delete_key(self) -> None:
        """Delete the key that stores this shared value. Items that are added concurrently stay.

        Unlike `clear`, this leaves no value behind, and also works if the value is damaged.
        """
        await self._key.delete()

    def __bool__(self) -> bool:
        raise TypeError(f"an {type(self).__name__} has no truth value; await a read of it instead")

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._key.key!r})"


class AsyncSharedSet(_AsyncShared):
    """A set of str, bytes and int that many programs can change at once (`client.shared_set`).

    Each change is atomic. A removal affects only the additions that it has read, so a concurrent
    addition wins. The methods raise the errors of `get` and `put`, and WrongTypeError if the key
    holds another type. After OperationTimeoutError, the call can be repeated.
    """

    def __init__(self, key: CrdtKey, field: str | None = None) -> None:
        super().__init__(key)
        self._field = field

    async def read(self) -> frozenset[Any]:
        """Return all items, from one read."""
        value = await self._key.read()
        items = entries.items_in(value.entries(), self._field)
        if not items and self._field is not None:
            if isinstance(entries.fields_in(value.entries()).get(self._field), bytes):
                raise WrongTypeError(
                    f"the field {self._field!r} holds no set; assign a set to it first"
                )
        return items

    async def contains(self, item: Any) -> bool:
        """Return whether the set contains `item`."""
        return item in await self.read()

    async def __aiter__(self) -> AsyncIterator[Any]:
        for item in await self.read():
            yield item

    async def add(self, item: Any) -> None:
        """Add an item. This needs no read quorum, unless the set was opened with `ttl_s`."""
        await self.update((item,))

    async def update(self, *iterables: Iterable[Any]) -> None:
        """Add the items of all iterables.

        This needs no read quorum, unless the set was opened with a TTL (`ttl_s`).
        """
        await self._key.apply(entries.add_items(checked_items(*iterables), self._field))

    async def discard(self, item: Any) -> None:
        """Remove an item if it is present."""
        await self.difference_update((item,))

    async def remove(self, item: Any) -> None:
        """Remove an item, or raise KeyError if absent. Concurrent removals may all succeed."""
        if not await self._key.apply(entries.remove_items({item}, self._field)):
            raise KeyError(item)

    async def difference_update(self, *iterables: Iterable[Any]) -> None:
        """Remove the items of all iterables."""
        if unwanted := set().union(*map(items_to_match, iterables)):
            await self._key.apply(entries.remove_items(unwanted, self._field))

    async def intersection_update(self, *iterables: Iterable[Any]) -> None:
        """Remove the items that are not in all iterables."""
        if iterables:
            kept = set.intersection(*map(items_to_match, iterables))
            edit = entries.remove_matching(lambda one: one not in kept, self._field)
            await self._key.apply(edit)

    async def symmetric_difference_update(self, iterable: Iterable[Any]) -> None:
        """Read the set, then remove each given item that was present, and add the others."""
        items = checked_items(iterable)
        present = (await self.read()).intersection(items)
        added = entries.add_items([one for one in items if one not in present], self._field)
        removed = entries.remove_items(present, self._field)
        await self._key.apply(removed._replace(adds=added.adds))

    async def clear(self) -> None:
        """Remove all items. Items that are added concurrently stay."""
        await self._key.apply(entries.remove_matching(lambda _: True, self._field))

    async def delete_key(self) -> None:
        if self._field is not None:
            raise TypeError("this set is a field of a dict; remove the field from the dict instead")
        await super().delete_key()

    delete_key.__doc__ = _AsyncShared.delete_key.__doc__


class AsyncSharedDict(_AsyncShared):
    """A dict with str keys that many programs can change at once (`client.shared_dict`).

    A value is None, a bool, int, float, str or bytes, or a list or dict of these. A field can also
    hold a Python `set`. Errors are the same as for AsyncSharedSet.

    Changes of different fields never conflict. An assignment first reads the field, and replaces
    the values that it finds. Concurrent assignments can therefore leave several values in a field.
    Reads then return the newest one, except that a value of type `set` wins over other types.
    """

    async def read(self) -> dict[str, Any]:
        """Return all fields, from one read. A field that holds a set is a frozenset."""
        return dict_of((await self._key.read()).entries())

    async def get(self, field: str, default: Any = None) -> Any:
        """Return the value of a field, or else `default`. A stored list or dict is read-only."""
        value = await self._look_up(field)
        return default if value is NO_DEFAULT else assignable(value)

    async def _look_up(self, field: str) -> Any:
        is_wanted = entries.remove_fields({field}).removes
        found = filter(is_wanted, (await self._key.read()).entries())
        return dict_of(found, read_only).get(field, NO_DEFAULT)

    async def _read_only(self) -> dict[str, Any]:
        return dict_of((await self._key.read()).entries(), read_only)

    async def _setdefault(self, field: str, default: Any) -> Any:
        if (value := await self._look_up(field)) is not NO_DEFAULT:
            return value
        checked = checked_fields({field: default}, await self._key.max_bytes())
        await self._key.apply(entries.assign_defaults(checked, runtime.wall_ms()))
        return read_only(*checked.values())

    async def update(
        self, other: Mapping[str, Any] | Iterable[tuple[str, Any]] = (), /, **fields: Any
    ) -> None:
        """Assign fields, given as for `dict.update`, in one atomic write."""
        max_bytes = await self._key.max_bytes()
        if checked := checked_fields(read_fields(other) | fields, max_bytes):
            await self._key.apply(entries.assign(checked, runtime.wall_ms()))

    async def discard(self, *fields: str) -> None:
        """Remove the fields, ignoring missing ones. A concurrent write to a field survives."""
        if fields:
            await self._key.apply(entries.remove_fields(set(fields)))

    async def pop(self, field: str, default: Any = NO_DEFAULT) -> Any:
        """Remove a field and return its value. Concurrent calls may all get the value."""
        value = dict_of(await self._key.apply(entries.remove_fields({field}))).get(field, default)
        if value is NO_DEFAULT:
            raise KeyError(field)
        return value

    async def clear(self) -> None:
        """Remove all fields. Fields that are written concurrently are kept."""
        await self._key.apply(entries.remove_fields(None))

    def set(self, field: str) -> AsyncSharedSet:
        """Return a handle for the shared set stored in `field`, without sending a request."""
        return AsyncSharedSet(self._key._replace(degraded=DegradedFlag()), checked_name(field))


class AsyncSharedFlag(_AsyncShared):
    """A flag that many programs can change at once (`client.shared_flag`). It starts out cleared.

    If it is set and cleared concurrently, it stays set. Errors are the same as for AsyncSharedSet.
    """

    async def is_set(self) -> bool:
        """Return whether the flag is set."""
        return entries.FLAG in (await self._key.read()).entries()

    async def set(self) -> None:
        """Set the flag to true.

        This normally needs only a write quorum. A flag opened with `ttl_s` also needs a read
        quorum, because renewing the TTL reads and rewrites the flag.
        """
        await self._key.apply(entries.SET_FLAG)

    async def clear(self) -> None:
        """Clear the flag, unless it is being set concurrently."""
        await self._key.apply(entries.CLEAR_FLAG)


class AsyncSharedValues:
    """A mixin that lets AsyncClient open CRDTs, and guards the opened ones from plain writes."""

    _key_class = CrdtKey

    def __init__(self) -> None:
        self._opened = OpenedKeys()
        self._changes = ChangeQueue()

    @property
    def _raw(self) -> RawClient:
        raise NotImplementedError

    def shared_set(self, key: Key, *, ttl_s: float | None = None) -> AsyncSharedSet:
        """Return a handle for the shared set (a CRDT) stored under `key`. This sends no request.

        With `ttl_s`, the whole set expires that many seconds after its last change, and every
        change reads and rewrites it. Without it, a change keeps the expiry that the set has.
        """
        return AsyncSharedSet(self._open(key, Kind.SET, ttl_s))

    def shared_dict(self, key: Key, *, ttl_s: float | None = None) -> AsyncSharedDict:
        """Return a handle for the shared dict (a CRDT) stored under `key`. See `shared_set`."""
        return AsyncSharedDict(self._open(key, Kind.DICT, ttl_s))

    def shared_flag(self, key: Key, *, ttl_s: float | None = None) -> AsyncSharedFlag:
        """Return a handle for the shared flag (a CRDT) stored under `key`. See `shared_set`."""
        return AsyncSharedFlag(self._open(key, Kind.FLAG, ttl_s))

    def _open(self, key: Key, kind: Kind, ttl_s: float | None) -> CrdtKey:
        ttl_ms_of(ttl_s)
        return self._key_class(self._raw, key_bytes(key), kind, ttl_s, DegradedFlag())

    async def _check_plain(self, key: bytes, value: bytes | None, options: BatchOptions) -> bool:
        """Raise WrongTypeError if a put or delete would destroy a CRDT that this client opened.

        Returns whether the read was degraded, and so may have missed one.
        """
        if not self._opened.needs_check(key, value):
            return False
        # A strict write must fail rather than have a degraded result.
        strict = options.request.strict
        found = await self._raw.get(key, strict=strict, timeout_s=options.timeout_s)
        check_plain(found.values, is_delete=value is None)
        if not found.degraded:
            self._opened.pop(key, None)
        return found.degraded

    async def _check_all_plain(
        self, items: Mapping[Key, bytes | None], options: BatchOptions
    ) -> tuple[dict[Any, DynamoError], set[Key]]:
        """Check plain writes. Return the errors by key, and the keys whose check was degraded."""
        # This is much quicker than the rest.
        if not self._opened or self._opened.keys().isdisjoint(keys_bytes(list(items))):
            return {}, set()
        keys = [key for key, one in items.items() if self._opened.needs_check(key_bytes(key), one)]
        checks = (self._check_plain(key_bytes(key), items[key], options) for key in keys)
        outcomes = [*zip(keys, await asyncio.gather(*checks, return_exceptions=True), strict=True)]
        refused = {key: one for key, one in outcomes if isinstance(one, DynamoError)}
        return refused, {key for key, one in outcomes if one is True}
