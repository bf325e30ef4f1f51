"""Messages about exact keys, each of which is a linearizable register (core/exact/).

An operation has a kind, a value and a condition. The condition is the version number that the key
must have: 0 means that the key must be absent, and None accepts any version.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import IntEnum
from itertools import starmap
from typing import ClassVar, NamedTuple

from dynamo_ray.core.messages.messages import Failure
from dynamo_ray.core.values import value


class Kind(IntEnum):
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


class End(IntEnum):
    """The outcome of an operation on an exact key."""

    DONE = 0
    REFUSED = 1
    """The condition was not met. The reply contains the key's current version and value.

    This outcome is final only if the operation was sent once, or was flagged as a retry. The same
    applies to NO_NUMBER.
    """
    NO_NUMBER = 2
    """An add failed, because the key's value is not an integer or the sum would overflow."""


@value
class ClientExact:
    """A client's batch of operations on exact keys, as parallel lists.

    `ids` holds a 16-byte id for each write (core/client/ids.py), and b"" for each get. `settled_ms`
    is a time before which all of the client's operations have finished. `again` is True if the same
    ids may have been sent before.
    """

    KIND: ClassVar[int] = 60
    keys: Sequence[bytes]
    kinds: Sequence[int]
    values: Sequence[bytes | None]
    conditions: Sequence[int | None]
    ttls_ms: Sequence[int]
    ids: Sequence[bytes]
    settled_ms: int = 0
    again: bool = False


@value
class ExactDone:
    """The reply to a batch of operations on exact keys, as lists with one entry per operation.

    - `ends`: the outcome, such as "done" or "condition not met".
    - `versions`: the key's version number after the operation.
    - `values`: the key's value after a get, an add or a failed condition.
    - `left_ms`: the value's minimum remaining lifetime, or 0 if it never expires.

    `failures` lists the operations that have no result. The timestamps in the client's next
    operation ids must be greater than `clock`.
    """

    KIND: ClassVar[int] = 61
    ends: Sequence[int]
    versions: Sequence[int]
    values: Sequence[bytes | None]
    left_ms: Sequence[int]
    clock: int = 0
    failures: Sequence[Failure] = ()


@value
class Operate:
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
class Vote:
    """A proposer's CASPaxos request to an owner, as lists with one entry per key.

    The entry in `ballots` is empty for a read. With a ballot, the request is a prepare if the entry
    in `contents` is None, and an accept otherwise. The other lists hold:

    - `following`: the next ballot, which the owner is to promise along with an accept.
    - `lines`: the partition's lines (vote histories) as the proposer knows them.
    - `accepted`: the proposer's own accepted ballot. An owner with the same one sends no content.
    """

    KIND: ClassVar[int] = 64
    keys: Sequence[bytes]
    partitions: Sequence[int]
    lines: Sequence[bytes]
    ballots: Sequence[bytes]
    contents: Sequence[bytes | None]
    following: Sequence[bytes]
    accepted: Sequence[bytes]


@value
class Voted:
    """An owner's votes on several keys, as parallel lists. Sent only after they are fsynced."""

    KIND: ClassVar[int] = 65
    done: Sequence[bool]
    lines: Sequence[bytes]
    promised: Sequence[bytes]
    accepted: Sequence[bytes]
    contents: Sequence[bytes | None]
    ages_ms: Sequence[int]
    floors: Sequence[bytes]

    def rows(self) -> Iterator[KeyVote]:
        columns = self.done, self.lines, self.promised, self.accepted, self.contents
        return starmap(KeyVote, zip(*columns, self.ages_ms, self.floors, strict=True))


class KeyVote(NamedTuple):
    """An owner's reply to a read, prepare or accept for one exact key.

    - `done`: True if the owner granted the request, False if it refused.
    - `lines`: the owner's lines, set if they differ from the proposer's or it cannot vote.
    - `promised`, `accepted`: the owner's promised and accepted ballots.
    - `content`: the accepted content, or None if the proposer already has it.
    - `age_ms`: the time since the owner first saw the write that set the value's lifetime.
    - `floor`: the partition's floor, set if the owner has accepted nothing for this key.
    """

    done: bool
    lines: bytes = b""
    promised: bytes = b""
    accepted: bytes = b""
    content: bytes | None = None
    age_ms: int = 0
    floor: bytes = b""


@value
class Inherit:
    """An heir's request to another owner for a page of registers, starting after the key `after`.

    If `accepts_loss` is set, an operator has accepted data loss, so even owners that lack votes
    reply.
    """

    KIND: ClassVar[int] = 66
    partition: int
    lines: bytes
    after: bytes
    accepts_loss: bool = False


@value
class Inherited:
    """A page of registers for an heir, sorted by key. `last` is True for the final page.

    `memory` is the sender's encoded metadata of the partition (core/exact/memory.py). If the heir's
    lines (vote histories) are out of date, the page is empty and `lines` holds the current ones.
    """

    KIND: ClassVar[int] = 67
    keys: Sequence[bytes]
    registers: Sequence[bytes]
    memory: bytes
    lines: bytes
    last: bool


@value
class Entrust:
    """A page of registers that a slot's giver sends to its receiver during a move.

    `token` identifies the move. If `first` is set, the receiver drops its old registers of the
    partition. The last page includes `memory`, the giver's metadata of the partition.
    """

    KIND: ClassVar[int] = 68
    partition: int
    token: bytes
    first: bool
    keys: Sequence[bytes]
    registers: Sequence[bytes | None]
    memory: bytes = b""


@value
class Entrusted:
    KIND: ClassVar[int] = 69


@value
class Forget:
    """A request to remove the tombstones of exact keys, after all owners have accepted them.

    A key is removed only if its accepted ballot still equals the one in `ballots`. Its promise,
    operation ids and version are merged into the partition's floor.
    """

    KIND: ClassVar[int] = 70
    keys: Sequence[bytes]
    partitions: Sequence[int]
    ballots: Sequence[bytes]


@value
class Forgotten:
    KIND: ClassVar[int] = 71
