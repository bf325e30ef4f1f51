"""Messages about exact keys, each of which is a linearizable register (core/exact/).

An operation has a kind, a value and a condition. The condition is the version number that the key
must have: 0 means that the key must be absent, and None accepts any version.

The Redis server in a coordinator also uses the negative conditions and some kinds of its own. A
node below the feature level REDIS refuses those conditions, and treats SET as a PUT.

Nodes of those releases treat any kind that they do not know as a PUT. So a request with a later
kind has an extra field, `Operate.level`, which makes them reject it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from itertools import starmap
from typing import ClassVar, NamedTuple

from dynamo_ray.core.membership.levels import Level
from dynamo_ray.core.messages.messages import Failure
from dynamo_ray.core.values import value

MAX_DIGITS, MAX_SUM = 19, (1 << 63) - 1  # of a number that can be added; of a sum, without sign
IF_PRESENT = -1
"""The condition that the key has a value."""
IF_INTEGER = -2
"""The condition that the key is absent, or holds a short integer without leading zeros."""


def if_absent_since(version: int) -> int:
    """Return the condition that a key has had no value since INSPECT found none at `version`."""
    return -3 - version


class Kind(IntEnum):
    """The operations on exact keys. Each has a row in OPERATIONS."""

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
    """The outcome of an operation on an exact key."""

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
    """What an operation takes and does. Validation, upgrades, owners and the simulator use this."""

    level: Level
    new_value: Callable[[bytes | None, bytes | None], bytes | Outcome | None] | None = None
    """Maps the key's value and the given one to the new value, or to a refusal. None for a read."""
    takes_value: bool = False
    needs_ttl: bool = False
    keeps_ttl: bool = False  # the given TTL applies only if the key was absent
    is_numeric: bool = False  # it takes a decimal integer, and returns the new value
    for_redis: bool = False  # clients may not send it, and its TTL has no drift margin


OPERATIONS: Mapping[int, Definition] = {
    Kind.GET: Definition(Level.EXACT),
    Kind.PUT: Definition(Level.EXACT, _given, takes_value=True),
    Kind.DELETE: Definition(Level.EXACT, lambda held, given: None),
    Kind.ADD: Definition(Level.EXACT, _sum, takes_value=True, keeps_ttl=True, is_numeric=True),
    Kind.RESTORE: Definition(Level.EXACT, _given, takes_value=True),
    Kind.SET: Definition(Level.REDIS, _given, takes_value=True, for_redis=True),
    Kind.EXPIRE: Definition(Level.REDIS, _held, for_redis=True),
    Kind.INSPECT: Definition(Level.REDIS, for_redis=True),
    Kind.RENEW: Definition(Level.MORE_EXACT, _held, needs_ttl=True),
}
READS = frozenset(kind for kind, one in OPERATIONS.items() if one.new_value is None)
LATER_KINDS = {kind: one.level for kind, one in OPERATIONS.items() if one.level > Level.REDIS}


def level_of(kinds: Iterable[int]) -> int:
    """Return the feature level that these kinds need, or 0 if none of them is in LATER_KINDS."""
    return int(max([LATER_KINDS[kind] for kind in LATER_KINDS.keys() & kinds], default=0))


@value
class ClientExact:
    """A client's batch of operations on exact keys, as lists with one entry per operation."""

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
    """The reply to a batch of operations on exact keys.

    It holds each operation's status code, and the key's version number, value and remaining
    lifetime. Operations that could not be completed are listed in `failures`.
    """

    KIND: ClassVar[int] = 61
    outcomes: Sequence[int]  # status codes (class Outcome)
    versions: Sequence[int]  # after the operation
    values: Sequence[bytes | None]  # set after a get, an add or a failed condition
    left_ms: Sequence[int]  # the minimum remaining lifetime, or 0 if the value never expires
    clock: int = 0  # a timestamp in ms, which the client's next operation ids must exceed
    failures: Sequence[Failure] = ()


@value
class Operate:
    """A coordinator's request that an owner run operations as their proposer."""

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
    level: int = 0  # `level_of(kinds)`; sent only if it is not 0


@value
class FetchExact:
    """A coordinator's request to one owner in a quorum read of exact keys (read_replies.py)."""

    KIND: ClassVar[int] = 76
    keys: Sequence[bytes]
    partitions: Sequence[int]


@value
class FetchedExact:
    """An owner's reply in a quorum read of exact keys, sent once their registers are fsynced."""

    KIND: ClassVar[int] = 77
    read_replies: Sequence[bytes | None]  # None if the owner cannot vote, or the value is too large
    ages_ms: Sequence[int]  # as in KeyVote, but never inverted


@value
class Vote:
    """A proposer's CASPaxos request to an owner: a read, a prepare or an accept for each key.

    A read has no ballot, a prepare has only a ballot, and an accept has a ballot and a content.
    """

    KIND: ClassVar[int] = 64
    keys: Sequence[bytes]
    partitions: Sequence[int]
    acceptor_ids: Sequence[bytes]  # the partition's, as the proposer knows them
    ballots: Sequence[bytes]
    contents: Sequence[bytes | None]
    following: Sequence[bytes]  # with an accept: the proposer's next ballot, to promise in advance
    accepted: Sequence[bytes]  # the proposer's own; an owner with the same ballot sends no content


@value
class Voted:
    """An owner's reply to a CASPaxos request, with one vote per key. It is sent after the fsync."""

    KIND: ClassVar[int] = 65
    done: Sequence[bool]
    acceptor_ids: Sequence[bytes]
    promised: Sequence[bytes]
    accepted: Sequence[bytes]
    contents: Sequence[bytes | None]
    ages_ms: Sequence[int]
    watermarks: Sequence[bytes]

    def rows(self) -> Iterator[KeyVote]:
        columns = self.done, self.acceptor_ids, self.promised, self.accepted, self.contents
        return starmap(KeyVote, zip(*columns, self.ages_ms, self.watermarks, strict=True))


class KeyVote(NamedTuple):
    """An owner's reply to a CASPaxos read, prepare or accept for one exact key.

    `done` is True if the owner granted the request, and False if it refused.
    """

    done: bool
    acceptor_ids: bytes = b""  # the owner's, if they differ or it cannot vote
    promised: bytes = b""
    accepted: bytes = b""
    content: bytes | None = None  # the accepted content, or None if the proposer already has it
    # The time since the owner first saw the write that set the value's lifetime. If the owner has
    # estimated it from system clocks, it is inverted (~), and so negative.
    age_ms: int = 0
    watermark: bytes = b""  # the GC watermark, if the owner has no register for this key


@value
class RecoverRegisters:
    """A recovering acceptor's request for a page of another's registers, after the key `after`.

    An owner that has lost votes itself refuses, unless an operator has accepted data loss.
    """

    KIND: ClassVar[int] = 66
    partition: int
    acceptor_ids: bytes
    after: bytes
    accepts_loss: bool = False


@value
class RecoveredRegisters:
    """A page of registers that an owner sends to a recovering acceptor, sorted by key."""

    KIND: ClassVar[int] = 67
    keys: Sequence[bytes]
    registers: Sequence[bytes]
    meta: bytes  # the sender's encoded metadata of the partition (core/exact/metadata.py)
    acceptor_ids: bytes  # the current ones if the request's are outdated; the page is then empty
    last: bool


@value
class TransferRegisters:
    """A page of registers that a transfer's source node sends to its target."""

    KIND: ClassVar[int] = 68
    partition: int
    token: bytes  # identifies the transfer, so that late pages of an earlier attempt are refused
    first: bool  # if set, the target drops its old registers of the partition
    keys: Sequence[bytes]
    registers: Sequence[bytes | None]
    meta: bytes = b""  # on the last page only: the source's metadata of the partition


@value
class RegistersTransferred:
    KIND: ClassVar[int] = 69


@value
class Forget:
    """A request that an owner delete the registers of exact keys that hold only a tombstone.

    A register is deleted only if its accepted ballot still equals the key's entry in `ballots`.
    """

    KIND: ClassVar[int] = 70
    keys: Sequence[bytes]
    partitions: Sequence[int]
    ballots: Sequence[bytes]


@value
class Forgotten:
    KIND: ClassVar[int] = 71


@value
class ListBallots:
    """A request that an owner promise `cutoff` for all keys of a partition, and list its ballots.

    The page starts after the key `after`. See core/exact/compaction.py.
    """

    KIND: ClassVar[int] = 90
    partition: int
    acceptor_ids: bytes
    cutoff: bytes
    after: bytes


@value
class Ballots:
    """A page of an owner's exact keys with their accepted ballots, sorted by key."""

    KIND: ClassVar[int] = 91
    keys: Sequence[bytes]
    ballots: Sequence[bytes]
    watermark: bytes
    last: bool


@value
class SetCutoff:
    """A request that an owner store a compaction's cutoff, and raise its GC watermark."""

    KIND: ClassVar[int] = 92
    partition: int
    acceptor_ids: bytes
    cutoff: bytes
    watermark: bytes
    has_all_owners: bool  # if so, no owner has outdated values, and cutoffs up to this one end


@value
class CutoffSet:
    KIND: ClassVar[int] = 93
