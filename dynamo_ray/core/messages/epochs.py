"""Checks that a node and the sender of a request agree on the owners of the keys.

A request carries an *epoch*, which is a version of the ring or of a part of it. A node with another
epoch refuses the request, and both sides exchange membership views before a retry.

- Most requests carry the epoch of one partition's owner list.
- Requests that remove tombstones or span all partitions carry the epoch of the whole ring.
- Hinted handoff uses the wildcard epoch ANY_EPOCH, which any current owner accepts.
- A node's requests to itself, and requests that do not depend on the owners, carry None.
- So do requests for pages to a stand-in, which keeps its copies until an owner has them.
"""

from collections.abc import Collection

from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.exact import Operate
from dynamo_ray.core.messages.messages import Code, Merge, Mint, Refused
from dynamo_ray.core.messages.paxos import (
    Accept,
    CompareRegisters,
    Forget,
    MissedWrites,
    RaiseFloor,
    Vote,
)
from dynamo_ray.core.messages.ranges import Range
from dynamo_ray.core.messages.repair import Confirm, Reap
from dynamo_ray.core.messages.unions import CoordinatorRequest, NodeRequest

_Keyed = CoordinatorRequest | Accept | Vote | Forget  # these have a partition for each key
_RingWide = Confirm | Reap | Range | CompareRegisters | MissedWrites | RaiseFloor

ANY_EPOCH = b""
OTHER_EPOCH = Refused(
    Code.OTHER_EPOCH,
    "the sender and this node disagree on who owns the partition; exchange views and retry",
)
CLOSED = Refused(
    Code.NOT_READY,
    "this node is moving the partition to another node and accepts no writes to it; retry shortly",
)


def epoch_for(ring: Ring, message: NodeRequest) -> bytes:
    if isinstance(message, _RingWide):
        return ring.epoch
    if isinstance(message, Merge) and message.durable:
        return ANY_EPOCH
    partition = message.partitions[0] if isinstance(message, _Keyed) else message.partition
    return ring.epoch_of(partition)


def check_epoch(
    ring: Ring,
    owned: frozenset[int],
    closed: frozenset[int],
    message: NodeRequest,
    epoch: bytes | None,
) -> Refused | None:
    """Return a refusal if the sender and this node disagree on who owns the keys, else None.

    `epoch` is the sender's ring version, and `owned` holds this node's partitions. Writes to the
    `closed` partitions, which are being transferred, are also refused.
    """
    if epoch is None:
        return None
    if isinstance(message, _Keyed):
        partitions: Collection[int] = message.partitions
        if len(partitions) > 1:
            partitions = set(partitions)
        elif not closed and partitions and ring.epoch_of(message.partitions[0]) == epoch:
            return None  # nearly every request
    elif isinstance(message, _RingWide):
        return None if epoch == ring.epoch else OTHER_EPOCH
    else:
        partitions = (message.partition,)
        if not (type(message.partition) is int and 0 <= message.partition < ring.partitions):
            return None  # an invalid partition number, which anti_entropy/responder.py refuses
    if epoch == ANY_EPOCH and isinstance(message, Merge):
        if not owned.issuperset(partitions):
            return OTHER_EPOCH
    elif any(partition_epoch != epoch for partition_epoch in map(ring.epoch_of, partitions)):
        return OTHER_EPOCH
    writes = isinstance(message, Mint | Merge | Accept | Vote | Operate | Forget)
    if closed and writes and not closed.isdisjoint(partitions):
        return CLOSED
    return None
