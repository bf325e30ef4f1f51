"""Messages that list the keys with a given prefix, across all partitions.

A client sends ClientRange to a coordinator, which sends Range to every node. The nodes reply with
keys and their version metadata but no values. That is enough to tell which keys currently exist.
"""

from collections.abc import Sequence
from typing import Any, ClassVar

from dynamo_ray.core.values import value
from dynamo_ray.core.versions.duplicate_puts import visible_state
from dynamo_ray.core.versions.version import (
    HEAD,
    KIND_AT,
    KIND_IN_VERSION,
    LENGTH_AT,
    LENGTH_IN_VERSION,
    NEVER,
    SIMPLE_EXPIRY,
    Kind,
    clock_of,
    is_simple,
    versions_of,
)

NO_LENGTH = bytes(4)
NOTHING, SIZES, TTLS = range(3)
"""The measures that a listing can return for each key: none, the approximate bytes of its values,
or the ms that an exact key has left, which are 0 if it has no TTL."""


@value
class Range:
    KIND: ClassVar[int] = 72
    prefix: bytes
    after: bytes
    most: int
    exact: bool = False
    measure: int = NOTHING
    dead_at_ms: int = 0
    """If set, the page has only a key before which all are dead then, without a state."""


@value
class Ranged:
    """A node's reply to a prefix listing: a page of sorted keys, with metadata but no values.

    - `last`: whether the node has no further matching keys
    - `doubted`: the partitions in which the node may have lost data
    - `cutoffs`: (partition, Paxos ballot) pairs. A linearizable key that is not listed counts as
      deleted at that ballot, because its tombstone may have been garbage-collected.
    """

    KIND: ClassVar[int] = 73
    keys: Sequence[bytes]
    states: Sequence[bytes]
    last: bool
    doubted: Sequence[int] = ()
    cutoffs: Sequence[Sequence[Any]] = ()
    measures: Sequence[int] = ()  # one for each key, if the request asks for them


@value
class ClientRange:
    KIND: ClassVar[int] = 74
    prefix: bytes
    after: bytes
    most: int
    r: int = 0
    exact: bool = False
    measure: int = NOTHING
    with_ballots: bool = False
    """For exact keys: list only committed values, and return the keys' ballots."""


@value
class RangeDone:
    """A page of sorted keys that a coordinator returns to a client that lists keys by prefix.

    Unless `last` is set, the next page starts after the key `end`. `incomplete` is the number of
    partitions whose keys may be missing, because too few of their owners replied.
    """

    KIND: ClassVar[int] = 75
    keys: Sequence[bytes]
    end: bytes
    last: bool
    needed: int  # how many owners of each partition must reply
    received: int  # the lowest number of replies that any partition got from undoubted owners
    incomplete: int = 0
    measures: Sequence[int] = ()  # one for each key, if the request asks for them
    ballots: Sequence[Sequence[bytes]] = ()  # (key, ballot), also of tombstones, if asked for


def strip_values(state: bytes) -> bytes:
    """Return a key's state with the bytes of its values removed and all metadata kept."""
    if is_simple(state):
        return state[:LENGTH_AT] + NO_LENGTH if state[KIND_AT] == Kind.VALUE else state
    versions = [
        one[:LENGTH_IN_VERSION] + NO_LENGTH if one[KIND_IN_VERSION] == Kind.VALUE else one
        for one in versions_of(state)
    ]
    return b"".join((state[: HEAD.size], clock_of(state)[HEAD.size :], *versions))


def has_value(state: bytes, now_ms: int) -> bool:
    """True if the state has a version that is neither deleted nor expired at `now_ms`."""
    now = now_ms.to_bytes(8, "big")
    if is_simple(state):
        expiry = state[SIMPLE_EXPIRY]
        return state[KIND_AT] == Kind.VALUE and (expiry == NEVER or expiry > now)
    return any(
        one[KIND_IN_VERSION] == Kind.VALUE for one in versions_of(visible_state(state, now_ms))
    )
