"""The result types of reads and writes."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, Self

from dynamo_ray.codecs.add_ons import SHARED
from dynamo_ray.core.versions.duplicate_puts import value_versions, visible_state
from dynamo_ray.core.versions.version import (
    EMPTY_CLOCK,
    EXPIRY_AT,
    KIND_AT,
    KIND_IN_VERSION,
    PAYLOAD_AT,
    SIMPLE_EXPIRY,
    VERSION,
    WALL_AT,
    Kind,
    State,
    clock_of,
    decode,
    is_simple,
    never_expires,
    only_version_at,
)
from dynamo_ray.errors import shown
from dynamo_ray.native import module
from dynamo_ray.resolvers import Resolver, Sibling, V_co, conflict_of, resolved_bytes, resolver_of

PREVIEW_BYTES, PREVIEW_VALUES = 60, 3
CONCURRENT = b""
"""The context for a put that adds a concurrent value (a sibling) and replaces nothing."""


class Written(NamedTuple):
    """The result of a successful put or delete. Pass its `context` to the key's next put."""

    context: bytes

    @property
    def degraded(self) -> bool:
        """True if fewer than W owners took the write, so that a strict one would have failed.

        Reads may then miss it until the owners are back, and older values may survive it. Also true
        if the call relied on a degraded read, as an `update` can.
        """
        return False


class DegradedWritten(Written):
    """A `Written` that is degraded. A second field would break programs that unpack the tuple."""

    __slots__ = ()

    @property
    def degraded(self) -> bool:
        return True


def as_written(result: bytes | tuple[bytes]) -> Written:
    """Return the public result of a put. C code gives a context, in a tuple if it is degraded."""
    if isinstance(result, bytes):
        return tuple.__new__(Written, (result,))  # skips the constructor's Python code
    return result if isinstance(result, Written) else DegradedWritten(*result)


def as_degraded(result: bytes | tuple[bytes]) -> Written:
    """Return the result of a put that relied on a degraded read."""
    return DegradedWritten(*as_written(result))


def written_of(results: list[bytes | Written]) -> Iterable[Written]:
    if _written_of is not None:
        written: list[Written] = _written_of(Written, results)
        return written
    return map(as_written, results)


class ExactFound(NamedTuple, Generic[V_co]):  # noqa: UP046 (declares its variance)
    """The result of an exact read. For a missing key, `value` is None and `version` is 0.

    Each write gives the key a higher version number, so `version` can serve as a fencing token.
    `left_s` estimates the seconds until the value expires, and is None if it never expires.
    """

    value: V_co | None
    version: int
    left_s: float | None = None

    @property
    def found(self) -> bool:
        """True if the key holds a value. This is also the truth value of the result."""
        return self.value is not None or self.version > 0  # a codec may decode a null

    def __bool__(self) -> bool:
        return self.found

    def __repr__(self) -> str:
        value = preview([self.value])
        return f"ExactFound(value={value}, version={self.version}, left_s={self.left_s})"


class ExactWritten(NamedTuple):
    """The result of an exact write. The next write can pass `version` as `if_version`.

    After a delete, `version` is 0, which means that the key does not exist.
    """

    version: int


class PyFoundBase:
    """The pure-Python base class of `Found`, used when the C version (results.c) is unavailable."""

    __slots__ = ("_mac", "_resolver", "_state", "degraded")

    def __init__(
        self,
        state: bytes | None,
        mac: bytes,
        degraded: bool,
        resolver: Resolver[Any] | None = None,
    ) -> None:
        self._state = state
        self._mac = mac
        self._resolver = resolver
        self.degraded = degraded

    @classmethod
    def all_of(
        cls,
        states: Sequence[bytes | None],
        macs: Sequence[bytes],
        flags: Sequence[bool],
        resolver: Resolver | None,
    ) -> list[Self]:
        return [cls(*row, resolver) for row in zip(states, macs, flags, strict=True)]

    @property
    def value(self) -> Any:
        """The key's value, or None if the key does not exist.

        Concurrent values are merged by the client's resolver. Without one, raises ConflictError.
        The siblings of a shared set, dict or flag need no resolver.
        """
        state = self._state
        if state is None:
            return None
        if is_simple(state):
            return state[PAYLOAD_AT:] if state[KIND_AT] == Kind.VALUE else None
        return self._chosen()

    def _chosen(self) -> bytes | None:
        raise NotImplementedError


_written_of: Any = getattr(module(), "written_of", None)
if TYPE_CHECKING:
    FoundBase = PyFoundBase
else:
    FoundBase = getattr(module(), "FoundBase", PyFoundBase)


class Found(FoundBase, Generic[V_co]):  # noqa: UP046 (declares its variance)
    """The result of a get. It is false if the key does not exist.

    - `value`: the key's value, or None if the key does not exist.
    - `values`: all distinct concurrent values, in the same order for every reader.
    - `context`: pass it to a put to replace only the values that were read. It is valid even if the
      key does not exist.
    - `degraded`: True if fewer than R owners answered and stand-ins filled in. The result
      may then be stale or incomplete.
    """

    __slots__ = ()
    _seal = vars(FoundBase)["_mac"]  # its name in the values that release 0.1 has pickled

    if TYPE_CHECKING:

        @property
        def value(self) -> V_co | None: ...

    @property
    def siblings(self) -> tuple[Sibling[V_co], ...]:
        """The concurrent values with their write times, in the same order for every reader."""
        return _siblings_in(self._state)

    @property
    def values(self) -> tuple[V_co, ...]:
        """The key's concurrent values without duplicates, in the same order for every reader."""
        state: Any = self._state
        if state is None:
            return ()
        if at := only_version_at(state):
            is_value = state[at + KIND_IN_VERSION] == Kind.VALUE
            return (state[at + VERSION.size :],) if is_value else ()
        return tuple(dict.fromkeys(sibling.value for sibling in _siblings_in(state)))

    @property
    def found(self) -> bool:
        """True if the key holds a value."""
        state = self._state
        if state is not None and (at := only_version_at(state)):
            return state[at + KIND_IN_VERSION] == Kind.VALUE
        return bool(_siblings_in(state))

    def __bool__(self) -> bool:
        return self.found

    def _chosen(self) -> Any:
        siblings = _siblings_in(self._state)
        values = tuple(dict.fromkeys(sibling.value for sibling in siblings))
        if len(values) > 1:
            if all(map(SHARED.matches, values)):
                return SHARED.merged(values)
            siblings = SHARED.compacted(siblings, None)  # a resolver must not pick one change
            if self._resolver is None:
                raise conflict_of(siblings)
            return self._resolver(siblings)
        return values[0] if values else None

    @property
    def expiry_ms(self) -> int:
        """When the last of the key's values expires, in ms since 1970. 0 means never."""
        state = self._state
        if state is None or never_expires(state):
            return 0
        if is_simple(state):
            return int.from_bytes(state[SIMPLE_EXPIRY]) if state[KIND_AT] == Kind.VALUE else 0
        expiries = [v.expiry_ms for v in decode(state).versions if v.kind == Kind.VALUE]
        return 0 if 0 in expiries else max(expiries, default=0)

    @property
    def context(self) -> bytes:
        """An opaque token for this read. A put with it replaces only the values that were read."""
        state = self._state
        return self._mac + (EMPTY_CLOCK if state is None else clock_of(state))

    def resolved(self, resolver: Resolver[Any] | None) -> V_co | None:
        """Return the key's value, merging siblings with `resolver` instead of the client's."""
        chosen = resolver_of(resolver) or self._resolver
        found: Found[V_co] = Found(self._state, self._mac, self.degraded, chosen)
        return found.value

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._state, self._mac, self.degraded, self._resolver)

    def __repr__(self) -> str:
        return f"Found({self._shown()}{', degraded' if self.degraded else ''})"

    def _shown(self) -> str:
        values: tuple[Any, ...] = self.values
        return "shared value" if values and all(map(SHARED.matches, values)) else preview(values)


def _siblings_in(state: bytes | None) -> tuple[Sibling[Any], ...]:
    versions = () if state is None else value_versions(state)
    return tuple(Sibling(v.payload, v.wall_ms) for v in versions)


def state_of(found: Found) -> State:
    """Decode and return the key's stored state (causal clock and siblings) from a get's result."""
    return decode(found._state or EMPTY_CLOCK)


def value_to_update(found: Found, resolver: Resolver | None) -> bytes | None:
    values, resolver = found.values, resolver_of(resolver)
    SHARED.check_plain(values)
    if len(values) > 1:
        return resolved_bytes(found.resolved(resolver))
    return values[0] if values else None


def shown_at(state: bytes, now_ms: int, max_bytes: int | None = None) -> tuple[Sibling, ...]:
    """Return the distinct values in a key's encoded `state` that have not expired at `now_ms`.

    Equal values have the latest of their dates. Concurrent states of a CRDT are merged into one
    value, unless that would exceed `max_bytes`.
    """
    if is_simple(state) and never_expires(state):
        wall_ms = int.from_bytes(state[WALL_AT:EXPIRY_AT], "big")
        if state[KIND_AT] != Kind.VALUE:
            return ()
        if not SHARED.matches(value := state[PAYLOAD_AT:]):
            return (Sibling(value, wall_ms),)
    siblings = Found(visible_state(state, now_ms), b"", degraded=False).siblings
    distinct = {one.value: one for one in siblings}
    distinct |= {one.value: one for one in sorted(siblings, key=lambda one: one.wall_ms)}
    return SHARED.compacted(tuple(distinct.values()), max_bytes)


def preview(values: Sequence[Any]) -> str:
    """Return a short line that shows the values of a key."""
    some = ", ".join(
        f"{one[:PREVIEW_BYTES]!r}… of {len(one):,} bytes"
        if isinstance(one, bytes) and len(one) > PREVIEW_BYTES
        else shown(one)
        for one in values[:PREVIEW_VALUES]
    )
    more = ", …" if len(values) > PREVIEW_VALUES else ""
    return f"{len(values)} values: {some}{more}" if len(values) > 1 else some or "nothing"
