"""The operations on exact (linearizable) keys, and the messages that carry them to an owner.

An operation has a kind (GET, PUT, ...), a value and a condition. The condition is the key's
required version number: 0 means that the key must be absent, and None accepts any version. Negative
numbers encode extra conditions for Redis commands, such as IF_PRESENT.
"""

from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from typing import ClassVar, NamedTuple

from dynamo_ray.core.messages.messages import Failure
from dynamo_ray.core.values import value

MAX_DIGITS, MAX_SUM = 19, (1 << 63) - 1  # of a number that can be added; of a sum, without sign
MAX_AHEAD_MS = 86_400_000  # owners refuse an operation id whose timestamp is further ahead
IF_PRESENT = -1
"""The condition that the key has a value."""
IF_INTEGER = -2
"""The condition that the key is absent, or holds a short integer without leading zeros."""


def if_absent_since(version: int) -> int:
    """Return the write condition that a key has stayed absent since it was read at `version`."""
    return -3 - version


class Kind(IntEnum):
    """The operations on exact (linearizable) keys. OPERATIONS lists the properties of each."""

    GET = 0
    PUT = 1
    DELETE = 2
    ADD = 3
    """Add a decimal integer to the key's value. An absent key counts as 0."""
    RESTORE = 4
    """Write a value from a backup, unless the key has reached the backup's version again.

    The condition is the version in the backup. The new version is far above it, to skip the
    versions that may have been used after the backup.
    """
    SET = 5
    """A put whose TTL gets no margin for clock drift, unlike a lease."""
    EXPIRE = 6
    """Give the key's value a new TTL without drift margin. The condition must be IF_PRESENT."""
    INSPECT = 7
    """A get that returns the encoded content, without the ids of recent writes."""
    RENEW = 8
    """Give the key's value a new lifetime, which is a lease. An absent key is refused."""


class Outcome(IntEnum):
    """The status code of a completed linearizable operation."""

    DONE = 0
    REFUSED = 1
    """The condition was not met. The reply contains the key's current version and value.

    This outcome is final only if the operation was sent once, or was flagged as a retry. The same
    applies to NO_NUMBER.
    """
    NO_NUMBER = 2
    """An add failed, because the key's value is not an integer or the sum would overflow."""


def is_number(text: bytes) -> bool:
    digits = text.removeprefix(b"-")
    return digits.isdigit() and len(digits) <= MAX_DIGITS


def _given(held: bytes | None, given: bytes | None) -> bytes | None:
    return given


def _held(held: bytes | None, given: bytes | None) -> bytes | Outcome:
    return Outcome.REFUSED if held is None else held


def _sum(held: bytes | None, given: bytes | None) -> bytes | Outcome:
    held, given = b"0" if held is None else held, given or b"0"
    if is_number(held) and is_number(given) and abs(total := int(held) + int(given)) <= MAX_SUM:
        return b"%d" % total
    return Outcome.NO_NUMBER


class Definition(NamedTuple):
    """The properties of one kind of linearizable operation, such as its arguments and effect."""

    new_value: Callable[[bytes | None, bytes | None], bytes | Outcome | None] | None = None
    """Maps the key's value and the given one to the new value, or to a refusal. None for a read."""
    takes_value: bool = False
    needs_ttl: bool = False
    keeps_ttl: bool = False  # the given TTL applies only if the key was absent
    is_numeric: bool = False  # it takes a decimal integer, and returns the new value
    for_redis: bool = False  # clients may not send it, and its TTL has no drift margin


OPERATIONS: Mapping[int, Definition] = {
    Kind.GET: Definition(),
    Kind.PUT: Definition(_given, takes_value=True),
    Kind.DELETE: Definition(lambda held, given: None),
    Kind.ADD: Definition(_sum, takes_value=True, keeps_ttl=True, is_numeric=True),
    Kind.RESTORE: Definition(_given, takes_value=True),
    Kind.SET: Definition(_given, takes_value=True, for_redis=True),
    Kind.EXPIRE: Definition(_held, for_redis=True),
    Kind.INSPECT: Definition(for_redis=True),
    Kind.RENEW: Definition(_held, needs_ttl=True),
}
READS = frozenset(kind for kind, one in OPERATIONS.items() if one.new_value is None)


@value
class ClientExact:
    """A client's batch of linearizable operations, as lists with one entry per operation."""

    KIND: ClassVar[int] = 60
    keys: Sequence[bytes]
    kinds: Sequence[int]
    values: Sequence[bytes | None]
    conditions: Sequence[int | None]
    ttls_ms: Sequence[int]
    ids: Sequence[bytes]  # 16 bytes for a write (core/client/ids.py), b"" for a get
    settled_ms: int = 0  # all operations that the client began before this time have finished
    again: bool = False  # the same ids may have been sent before


@value
class ExactDone:
    """The reply to a batch of linearizable operations: a result or a failure for each."""

    KIND: ClassVar[int] = 61
    outcomes: Sequence[int]  # status codes (class Outcome)
    versions: Sequence[int]  # after the operation
    values: Sequence[bytes | None]  # set after a get, an add or a failed condition
    left_ms: Sequence[int]  # the estimated remaining lifetime, or 0 if the value never expires
    clock: int = 0  # a timestamp in ms, which the client's next operation ids must exceed
    failures: Sequence[Failure] = ()


@value
class Operate:
    """A coordinator's request that a replica run linearizable operations, as Paxos proposer."""

    KIND: ClassVar[int] = 62
    keys: Sequence[bytes]
    partitions: Sequence[int]
    kinds: Sequence[int]
    values: Sequence[bytes | None]
    conditions: Sequence[int | None]
    ttls_ms: Sequence[int]
    ids: Sequence[bytes]
    settled_ms: int = 0
    again: bool = False


@value
class FetchExact:
    """A coordinator's request for one replica's copies of linearizable keys, in a quorum read."""

    KIND: ClassVar[int] = 76
    keys: Sequence[bytes]
    partitions: Sequence[int]


@value
class FetchedExact:
    """An owner's reply to a linearizable read. It is sent only once the values are fsynced."""

    KIND: ClassVar[int] = 77
    read_replies: Sequence[bytes | None]  # None if the owner cannot vote, or the value is too large
    ages_ms: Sequence[int]  # as in KeyVote, but never inverted
