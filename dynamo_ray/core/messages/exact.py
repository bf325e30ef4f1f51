"""Messages about exact keys, each of which is a linearizable register (core/exact/).

A client sends ClientExact to a coordinator, which sends Operate to one owner, which sends Vote to
all owners. Inherit and Entrust copy registers to a new owner, and Forget removes tombstones.

An operation has a kind, a value and a condition. The condition is the version that the key must
have: 0 means that the key must be absent, and None accepts any version. The version of an exact key
is a counter that never repeats, so it can serve as a fencing token.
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
    """The reply to a batch of operations on exact keys, as parallel lists.

    `ends` holds the outcomes. A get or a failed condition returns the key's current version and
    value. A write returns the new version, and an add also returns the sum. `left_ms` is the
    value's minimum remaining lifetime, or 0 if it never expires. `clock` is a time in ms that the
    client's next operation ids must exceed. `failures` lists the operations that have no result.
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
    """A coordinator's request that an owner propose a client's operations on exact keys."""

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
    """A proposer's CASPaxos request to an owner, for several keys with the same route.

    For each key, an empty ballot is a read, a ballot without a content is a prepare, and a ballot
    with a content is an accept. An accept also requests a promise for the ballot in `following`, if
    that is not empty.

    `lines` are the partition's lines (vote histories) as the proposer knows them. `accepted` is the
    proposer's own accepted ballot; an owner with the same one omits the content from its reply.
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

    `done` is False if the owner refused. Then either `promised` is a conflicting ballot, or `lines`
    shows that the owner knows different lines or lacks votes. `accepted` is the ballot of
    `content`, which is None if the proposer already has it. `age_ms` is how long the owner has
    known the value's lifetime. `floor` is set if the owner has accepted nothing for the key.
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

    `memory` is the sender's metadata of the partition (core/exact/memory.py). If the sender knows
    different lines than the heir, it returns them in `lines`, and the page is empty.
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
    """The receiver's acknowledgement that it has stored a page of registers during a move."""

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
    """An owner's acknowledgement of a request to remove tombstones of exact keys."""

    KIND: ClassVar[int] = 71
