"""The shared set, dict and flag of a Client, with the interfaces of Python's own types.

Iterable arguments are read in the caller's thread, so that a slow one cannot block the event loop.
"""

from __future__ import annotations

from collections.abc import (
    Callable,
    Coroutine,
    ItemsView,
    Iterable,
    Iterator,
    KeysView,
    Mapping,
    MutableMapping,
    MutableSet,
    ValuesView,
)
from collections.abc import Set as AbstractSet
from typing import Any, NoReturn, Self

from dynamo_ray.add_ons.crdt.async_types import (
    NO_DEFAULT,
    AsyncSharedDict,
    AsyncSharedFlag,
    AsyncSharedSet,
    AsyncSharedValues,
)
from dynamo_ray.add_ons.crdt.contents import (
    checked_items,
    checked_name,
    items_to_match,
    read_fields,
)
from dynamo_ray.client.arguments import Key, key_bytes, ttl_ms_of
from dynamo_ray.client.blocking.methods import BlockingMethods, documented_like, wraps_async
from dynamo_ray.client.bounds import bounded
from dynamo_ray.errors import shown

_MISSING: Any = object()


class _Shared(BlockingMethods):
    _degraded = False  # also for a handle that an earlier release has pickled

    def __init__(self, client: BlockingMethods, key: Key, ttl_s: float | None) -> None:
        ttl_ms_of(ttl_s)
        self._client = client
        self._key = key_bytes(key)
        self._ttl_s = ttl_s

    def _open(self, client: AsyncSharedValues) -> Any:
        raise NotImplementedError

    def _run(
        self, operation: Callable[[Any], Coroutine[Any, Any, Any]], timeout_s: float | None = None
    ) -> Any:
        async def run(client: AsyncSharedValues) -> Any:
            opened = self._open(client)
            try:
                return await operation(opened)
            finally:  # a KeyError is a result too
                self._degraded |= opened.degraded

        return self._client._run(run, timeout_s)

    @property
    def degraded(self) -> bool:
        return self._degraded

    degraded.__doc__ = AsyncSharedFlag.degraded.__doc__

    @wraps_async(AsyncSharedFlag.delete_key)
    def delete_key(self) -> Any:
        return self._call(lambda shared: shared.delete_key())

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._key!r})"

    def _repr_pretty_(self: Any, printer: Any, cycle: bool) -> None:
        """Fetch the contents from the cluster, and display them in IPython or a notebook.

        `repr` does not fetch them, because loggers call it.
        """
        contents = bool(self) if isinstance(self, SharedFlag) else self.read()
        printer.text(f"{self!r}: {shown(contents)}")


def _on_snapshot(name: str, read: Callable[[Any], Any] = lambda one: one) -> Callable[..., Any]:
    """Build a method that delegates to the method `name` of a local copy of a shared set or dict.

    Each call fetches a fresh copy. `read` converts each argument before it is passed on.
    """

    # The mixins of collections.abc would send a request for each item instead.
    def method(self: Any, *arguments: Any) -> Any:
        snapshot = self.read()
        others = (one.read() if isinstance(one, type(self)) else one for one in arguments)
        return getattr(snapshot, name)(*map(read, others))

    method.__name__ = name
    method.__doc__ = f"Read the current contents, and return the result of their `{name}`."
    return method


class SharedSet(_Shared, MutableSet[Any]):
    """A set of str, bytes and int that many programs can change at once (`client.shared_set`).

    Each change is atomic. A removal reads the set and undoes only the additions that it finds, so
    an item that is added concurrently stays. Each `in`, `len` or loop fetches the whole set; call
    `read` to get a local copy for repeated use.

    The methods raise the errors of `get` and `put`, and WrongTypeError if the key holds another
    type. After OperationTimeoutError, the call can be repeated.
    """

    def __init__(
        self, client: BlockingMethods, key: Key, ttl_s: float | None, field: str | None = None
    ) -> None:
        super().__init__(client, key, ttl_s)
        self._field = field

    def _open(self, client: AsyncSharedValues) -> AsyncSharedSet:
        if self._field is None:
            return client.shared_set(self._key, ttl_s=self._ttl_s)
        return client.shared_dict(self._key, ttl_s=self._ttl_s).set(self._field)

    def read(self) -> frozenset[Any]:
        """Return all items, from one read."""
        items: frozenset[Any] = self._call(AsyncSharedSet.read)
        return items

    def __contains__(self, item: object) -> bool:
        return item in self.read()

    def __iter__(self) -> Iterator[Any]:
        return iter(self.read())

    def __len__(self) -> int:
        return len(self.read())

    __eq__ = _on_snapshot("__eq__")
    __le__, __lt__ = _on_snapshot("__le__"), _on_snapshot("__lt__")
    __ge__, __gt__ = _on_snapshot("__ge__"), _on_snapshot("__gt__")
    __or__, __ror__ = _on_snapshot("__or__"), _on_snapshot("__ror__")
    __and__, __rand__ = _on_snapshot("__and__"), _on_snapshot("__rand__")
    __sub__, __rsub__ = _on_snapshot("__sub__"), _on_snapshot("__rsub__")
    __xor__, __rxor__ = _on_snapshot("__xor__"), _on_snapshot("__rxor__")
    union = _on_snapshot("union", items_to_match)
    intersection = _on_snapshot("intersection", bounded)
    difference = _on_snapshot("difference", bounded)
    symmetric_difference = _on_snapshot("symmetric_difference", items_to_match)
    issubset, issuperset = _on_snapshot("issubset", bounded), _on_snapshot("issuperset", bounded)
    isdisjoint = _on_snapshot("isdisjoint", bounded)

    def copy(self) -> set[Any]:
        """Return the items as a plain set, from one read."""
        return set(self.read())

    def add(self, value: Any) -> None:
        """Add an item. This needs no read quorum, unless the set was opened with `ttl_s`."""
        self._call(AsyncSharedSet.add, value)

    def discard(self, value: Any) -> None:
        """Remove an item if it is present."""
        self._call(AsyncSharedSet.discard, value)

    def remove(self, value: Any) -> None:
        """Remove an item, or raise KeyError if absent. Concurrent removals may all succeed."""
        self._call(AsyncSharedSet.remove, value)

    @wraps_async(AsyncSharedSet.update)
    def update(self, *iterables: Iterable[Any]) -> Any:
        return self._call(AsyncSharedSet.update, checked_items(*iterables))

    @wraps_async(AsyncSharedSet.difference_update)
    def difference_update(self, *iterables: Iterable[Any]) -> Any:
        return self._call(AsyncSharedSet.difference_update, *map(items_to_match, iterables))

    @wraps_async(AsyncSharedSet.intersection_update)
    def intersection_update(self, *iterables: Iterable[Any]) -> Any:
        return self._call(AsyncSharedSet.intersection_update, *map(items_to_match, iterables))

    @wraps_async(AsyncSharedSet.symmetric_difference_update)
    def symmetric_difference_update(self, iterable: Iterable[Any]) -> Any:
        return self._call(AsyncSharedSet.symmetric_difference_update, checked_items(iterable))

    def clear(self) -> None:
        """Remove all items. Items that are added concurrently stay."""
        self._call(AsyncSharedSet.clear)

    def pop(self) -> NoReturn:
        """Raise TypeError. Not supported, because concurrent callers could pop the same item."""
        raise TypeError("two programs could pop the same item; claim work with exact keys instead")

    def __ior__(self, other: AbstractSet[Any]) -> Self:  # type: ignore[misc]
        self.update(other)
        return self

    def __isub__(self, other: AbstractSet[Any]) -> Self:  # type: ignore[misc]
        self.difference_update(other)
        return self

    def __iand__(self, other: AbstractSet[Any]) -> Self:  # type: ignore[misc]
        self.intersection_update(other)
        return self

    def __ixor__(self, other: AbstractSet[Any]) -> Self:  # type: ignore[misc]
        self.symmetric_difference_update(other)
        return self


class SharedDict(_Shared, MutableMapping[str, Any]):
    """A dict with str keys that many programs can change at once (`client.shared_dict`).

    A value is None, a bool, int, float, str or bytes, or a list or dict of these. A field can also
    hold a Python `set`. Each lookup fetches the whole dict, and its value is read-only: to change a
    list or dict, assign a changed `copy()`. `read` returns a plain copy of all fields. Errors are
    the same as for SharedSet.

    Changes of different fields never conflict. An assignment first reads the field, and replaces
    the values that it finds. Concurrent assignments can therefore leave several values in a field.
    Reads then return the newest one, except that a value of type `set` wins over other types.
    """

    def _open(self, client: AsyncSharedValues) -> AsyncSharedDict:
        return client.shared_dict(self._key, ttl_s=self._ttl_s)

    def read(self) -> dict[str, Any]:
        """Return all fields, from one read. A field that holds a set is a frozenset."""
        fields: dict[str, Any] = self._call(AsyncSharedDict.read)
        return fields

    def __getitem__(self, field: str) -> Any:
        value = self._call(AsyncSharedDict.get, field, _MISSING)
        if value is _MISSING:
            raise KeyError(field)
        return value

    def setdefault(self, key: str, default: Any = None) -> Any:
        """Return the value of a field, after storing `default` there if it has none.

        A set is returned as its handle, so its changes are stored. A list or dict is read-only.
        The default replaces no concurrent assignment, except that a set wins over other types.
        """
        value = self._call(AsyncSharedDict._setdefault, key, _detached(default))
        return self.set(key) if isinstance(value, frozenset) else value

    def __iter__(self) -> Iterator[str]:
        return iter(self.read())

    def __len__(self) -> int:
        return len(self.read())

    __eq__ = _on_snapshot("__eq__")
    __or__, __ror__ = _on_snapshot("__or__"), _on_snapshot("__ror__")
    copy = _on_snapshot("copy")

    def keys(self) -> KeysView[str]:
        """Return the field names, from one read."""
        return self.read().keys()

    def values(self) -> ValuesView[Any]:
        """Return the values, from one read."""
        fields: dict[str, Any] = self._call(AsyncSharedDict._read_only)
        return fields.values()

    def items(self) -> ItemsView[str, Any]:
        """Return the (field, value) pairs, from one read."""
        fields: dict[str, Any] = self._call(AsyncSharedDict._read_only)
        return fields.items()

    def __setitem__(self, field: str, value: Any) -> None:
        self.update({field: value})

    def __delitem__(self, field: str) -> None:
        self.pop(field)

    def __ior__(self, other: Mapping[str, Any]) -> Self:  # type: ignore[misc]
        self.update(other)
        return self

    def update(self, other: Any = (), /, **fields: Any) -> None:
        """Assign fields, given as for `dict.update`, in one atomic write."""
        given = read_fields(other.read() if isinstance(other, SharedDict) else other) | fields
        self._call(
            AsyncSharedDict.update, {field: _detached(value) for field, value in given.items()}
        )

    @wraps_async(AsyncSharedDict.discard)
    def discard(self, *fields: str) -> Any:
        return self._call(AsyncSharedDict.discard, *fields)

    def pop(self, key: str, default: Any = NO_DEFAULT) -> Any:
        """Remove a field and return its value. Concurrent calls may all get the value."""
        return self._call(AsyncSharedDict.pop, key, default)

    def popitem(self) -> NoReturn:
        """Raise TypeError. Not supported, because concurrent callers could pop the same field."""
        raise TypeError("two programs could pop the same field; claim work with exact keys instead")

    def clear(self) -> None:
        """Remove all fields. Fields that are written concurrently are kept."""
        self._call(AsyncSharedDict.clear)

    def set(self, field: str) -> SharedSet:
        """Return a handle for the shared set stored in `field`, without sending a request."""
        return SharedSet(self._client, self._key, self._ttl_s, checked_name(field))


def _detached(value: Any) -> Any:
    return value.read() if isinstance(value, SharedSet | SharedDict) else value


class SharedFlag(_Shared):
    """A flag that many programs can change at once (`client.shared_flag`). It starts out cleared.

    If it is set and cleared concurrently, it stays set. Errors are the same as for SharedSet.
    """

    def _open(self, client: AsyncSharedValues) -> AsyncSharedFlag:
        return client.shared_flag(self._key, ttl_s=self._ttl_s)

    @wraps_async(AsyncSharedFlag.is_set)
    def is_set(self) -> Any:
        return self._call(AsyncSharedFlag.is_set)

    @wraps_async(AsyncSharedFlag.set)
    def set(self) -> Any:
        return self._call(AsyncSharedFlag.set)

    @wraps_async(AsyncSharedFlag.clear)
    def clear(self) -> Any:
        return self._call(AsyncSharedFlag.clear)

    def __bool__(self) -> bool:
        return self.is_set()


class SharedValues(BlockingMethods):
    """A mixin that gives Client its CRDT methods: `shared_set`, `shared_dict` and `shared_flag`."""

    @property
    def _raw(self) -> BlockingMethods:
        raise NotImplementedError

    @documented_like(AsyncSharedValues.shared_set)
    def shared_set(self, key: Key, *, ttl_s: float | None = None) -> SharedSet:
        return SharedSet(self._raw, key, ttl_s)

    @documented_like(AsyncSharedValues.shared_dict)
    def shared_dict(self, key: Key, *, ttl_s: float | None = None) -> SharedDict:
        return SharedDict(self._raw, key, ttl_s)

    @documented_like(AsyncSharedValues.shared_flag)
    def shared_flag(self, key: Key, *, ttl_s: float | None = None) -> SharedFlag:
        return SharedFlag(self._raw, key, ttl_s)
