"""Messages between replicas of linearizable keys: Paxos, recovery, transfers and tombstone GC."""

from collections.abc import Iterator, Sequence
from typing import ClassVar, NamedTuple

from dynamo_ray.core.values import value


@value
class Vote:
    """A proposer's CASPaxos request to an acceptor: a read, a prepare or an accept for each key.

    A read has no ballot, and a prepare has only a ballot. An accept has a ballot and a proposed
    value (in `contents`).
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
        return map(KeyVote, *columns, self.ages_ms, self.watermarks, strict=True)


class KeyVote(NamedTuple):
    """An acceptor's reply to a CASPaxos request for one key. `done` is False if it refused."""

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
class Accept:
    """A Paxos accept (phase 2) request for a batch of keys. See core/exact/bulk.py."""

    KIND: ClassVar[int] = 94
    following: bytes  # the counter and node id of the ballots to promise for the next writes
    keys: Sequence[bytes]
    partitions: Sequence[int]
    ballots: Sequence[bytes]
    contents: Sequence[bytes]
    # None if a majority has promised the ballot. Otherwise the proposer's own accepted ballot.
    bases: Sequence[bytes | None]


@value
class Accepted:
    """An owner's reply to an Accept, which lists only refused keys. It is sent after the fsync."""

    KIND: ClassVar[int] = 95
    refused: Sequence[int]  # indexes into the request's keys
    acceptor_ids: Sequence[bytes]
    promised: Sequence[bytes]


ALL_ACCEPTED = Accepted((), (), ())


@value
class RecoverRegisters:
    """A request for a page of a peer's Paxos state, from an acceptor that has lost its own.

    The page starts after the key `after`. A peer that has also lost state refuses the request,
    unless an operator has accepted data loss.
    """

    KIND: ClassVar[int] = 66
    partition: int
    acceptor_ids: bytes
    after: bytes
    accepts_loss: bool = False


@value
class RecoveredRegisters:
    """A batch of keys with their Paxos state, in key order, for an acceptor that lost its state."""

    KIND: ClassVar[int] = 67
    keys: Sequence[bytes]
    registers: Sequence[bytes]
    meta: bytes  # the sender's encoded metadata of the partition (core/exact/metadata.py)
    acceptor_ids: bytes  # the current ones if the request's are outdated; the page is then empty
    last: bool


@value
class TransferRegisters:
    """A batch of keys with their Paxos state, sent to the new owner of a partition replica."""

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
    """A request that an acceptor garbage-collect the Paxos state of deleted keys.

    A key is dropped only if its accepted ballot still equals its entry in `ballots`.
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
    """A request to list a partition's keys and accepted Paxos ballots, starting after key `after`.

    It is also a Paxos prepare of the ballot `cutoff` for all keys (core/exact/compaction.py).
    """

    KIND: ClassVar[int] = 90
    partition: int
    acceptor_ids: bytes
    cutoff: bytes
    after: bytes


@value
class Ballots:
    """An acceptor's reply to ListBallots: a sorted batch of keys, with their accepted ballots."""

    KIND: ClassVar[int] = 91
    keys: Sequence[bytes]
    ballots: Sequence[bytes]
    watermark: bytes
    last: bool


@value
class SetCutoff:
    """A request to replace a partition's tombstones with a single Paxos ballot, `cutoff`.

    The acceptor then answers for any key that it does not store as if the key had been deleted at
    that ballot. This allows tombstones to be garbage-collected while a replica is down.
    """

    KIND: ClassVar[int] = 92
    partition: int
    acceptor_ids: bytes
    cutoff: bytes
    watermark: bytes
    has_all_owners: bool  # if so, no owner has outdated values, and cutoffs up to this one end


@value
class CutoffSet:
    KIND: ClassVar[int] = 93


@value
class CompareRegisters:
    """A request for the digests of some partitions' exact keys (exact_repair/fingerprints.py)."""

    KIND: ClassVar[int] = 100
    partitions: Sequence[int]
    width: int  # the number of leaves; 1 gives the root


@value
class RegisterDigests:
    """The reply to CompareRegisters. It covers only the first partitions if hashing takes long."""

    KIND: ClassVar[int] = 101
    digests: Sequence[bytes | None]  # None if the node lacks its votes
    keys: Sequence[int]


@value
class ListRegisters:
    """A request for the `Ballots` of the keys whose fingerprints the sender lacks."""

    KIND: ClassVar[int] = 102
    partition: int
    leaves: bytes  # a flag for each leaf
    known: bytes  # the sender's fingerprints in the flagged leaves
    after: bytes  # the last key of the previous reply


@value
class MissedWrites:
    """A proposer's report of writes that the recipient may lack. RegistersTransferred confirms."""

    KIND: ClassVar[int] = 103
    keys: Sequence[bytes]  # b"" for any key of the partition
    partitions: Sequence[int]
    ballots: Sequence[bytes]
    sizes: Sequence[int]


@value
class RaiseFloor:
    """A restore's request that a node's later writes exceed a version, in all its partitions."""

    KIND: ClassVar[int] = 110
    floor: int


@value
class FloorRaised:
    KIND: ClassVar[int] = 111
