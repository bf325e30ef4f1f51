"""Effects: the I/O that a state machine returns as data, for its server to perform."""

from collections.abc import Callable, Mapping, Sequence

from dynamo_ray.core.membership.membership import Slot
from dynamo_ray.core.messages.messages import AllRefused, Failure, Frames
from dynamo_ray.core.messages.unions import DataRequest, NodeReply, NodeRequest
from dynamo_ray.core.values import value


@value
class LocalCaller:
    """The reply address of a request that a node sends to itself."""

    request: NodeRequest


type ReplyTo = Callable[..., object] | tuple[object, ...] | LocalCaller
"""A reply address: a coordinator's callback, or a node's (connection, call, ...)."""


@value
class Send[R_co: NodeRequest]:
    """Effect: send a request to `node`. Its reply or failure comes back as an event."""

    node: bytes
    message: R_co


@value
class Reply:
    """Effect: send a reply once the log is persisted up to the append numbered `after`.

    If `durable` is set, wait until it is also fsynced, whatever the durability level.
    """

    to: ReplyTo
    message: NodeReply | Frames
    after: int = 0
    durable: bool = False


@value
class Persist:
    """Effect: append the states of these keys to the log, then call `on_persisted(position)`.

    `position` is the sequence number of this append. A state of None removes the key from this
    node. `hints[i]` lists the owners that are still to receive `keys[i]` by hinted handoff.
    """

    position: int
    partitions: Sequence[int]
    keys: Sequence[bytes]
    states: Sequence[bytes | None]  # whole states or deltas
    hints: Sequence[bytes]  # concatenated node ids (rule copy-with-hint)


@value
class Renew:
    """Effect: after a failed log append, change the id that this node uses in vector clocks."""


@value
class Wake:
    """Effect: call `on_wake` after `after_ms` milliseconds."""

    after_ms: int


@value
class PersistVotes:
    """Effect: log and fsync the Paxos acceptor state of `keys`, then call `Registers.on_synced`.

    `states` holds the encoded state of each key, or None to delete it.
    """

    position: int
    partitions: Sequence[int]
    keys: Sequence[bytes]
    states: Sequence[bytes | None]
    size: int  # of all states, in bytes
    hints: Sequence[bytes] = ()


@value
class Publish:
    """Effect: save the new owners of `slots` (partition replicas) to disk, then announce them.

    `doubted` lists the partitions that this node took over without their data. They must be saved
    as incomplete first, or the node would consider them complete after a restart.
    """

    slots: Mapping[int, Slot]
    doubted: frozenset[int] = frozenset()


@value
class Grant:
    """Effect: record on disk that this node must keep a partition replica that it has received.

    The record protects the data from cleanup until the node becomes its owner. After writing the
    record, the server calls the node's `on_granted`.
    """

    # The server first waits until the slot's data is in the log. It does not write the record if a
    # change of the view has cancelled the transfer by then (`TransferTarget.is_current`).

    to: ReplyTo
    partition: int
    slot: int
    generation: int


@value
class RecordComplete:
    """Effect: record on disk that `partitions` are rebuilt, then call `Rebuild.on_recorded`."""

    partitions: frozenset[int]


@value
class ExchangeViews:
    """Effect: exchange membership views with `node`, which disagrees on a partition's owners."""

    node: bytes


@value
class SendReply:
    """Effect: send a reply now."""

    to: ReplyTo
    message: NodeReply | Frames | AllRefused


@value
class SendToPeer:
    """Effect: send a request to another node, and pass the result to `Node.on_peer`."""

    node: bytes
    message: NodeRequest
    epoch: bytes


@value
class Fsync:
    """Effect: fsync the log, because a reply is waiting for it."""


@value
class PutOutcome:
    contexts: Sequence[bytes | None]
    failures: Sequence[Failure] = ()
    ages_ms: Sequence[int] = ()  # as in PutDone
    degraded: bool = False  # the successful puts lack a strict quorum


@value
class GetOutcome:
    states: Sequence[bytes | None]
    degraded: bool = False
    failures: Sequence[Failure] = ()
    tickets: Sequence[bytes | None] = ()  # if the states are only clocks


@value
class Done:
    """Effect: answer the caller. Replication or read repair may continue afterwards."""

    outcome: PutOutcome | GetOutcome


_Direct = Persist | PersistVotes | Renew | Publish | Grant | RecordComplete | ExchangeViews | Wake
NodeEffect = SendReply | SendToPeer | Fsync | _Direct
"""All that a storage node's server performs."""
Effect = Reply | Send[NodeRequest] | _Direct
"""The effects of a node's parts. `Node` holds each Reply back, and adds an epoch to each Send."""
OperationEffect = Send[DataRequest] | Done
"""The effects that a put or get returns to its coordinator."""
