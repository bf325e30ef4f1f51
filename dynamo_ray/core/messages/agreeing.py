"""Checks that a node and the sender of a request agree on the owners (rule same-ring).

Most requests carry the epoch of one partition's owners. Requests that remove data (Confirm, Reap)
or span all partitions (Range) carry the epoch of the whole ring. A stand-in that delivers a copy
sends the special epoch OWNERS, which any current owner accepts. The epoch is None in a node's
requests to itself, and in requests that do not depend on owners.

If the epochs differ, the node refuses the request, and both sides exchange views before a retry. So
no node serves a partition that it gave away, and no tombstone is removed while some member does not
know a new node.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.exact import Forget, Operate, Vote
from dynamo_ray.core.messages.messages import Code, Fetch, Merge, Mint, Refused
from dynamo_ray.core.messages.ranges import Range
from dynamo_ray.core.messages.upkeep import Confirm, Reap
from dynamo_ray.core.values import value

OWNERS = b""
OTHER_EPOCH = Refused(
    Code.OTHER_EPOCH, "the sender and this node disagree on the owners; exchange views and retry"
)
CLOSED = Refused(Code.NOT_READY, "this node is handing the partition over; try another node")


@value
class Exchange:
    """Effect: exchange views with a node (rule same-ring)."""

    node: bytes


def epoch_for(ring: Ring, message: Any) -> bytes:
    if isinstance(message, Confirm | Reap):
        return ring.epoch
    if isinstance(message, Merge) and message.durable:
        return OWNERS
    partition = message.partitions[0] if hasattr(message, "partitions") else message.partition
    return ring.epoch_of(partition)


def judge(
    ring: Ring, owned: frozenset[int], closed: frozenset[int], message: Any, epoch: bytes | None
) -> Refused | None:
    """Return the refusal for a request with a wrong epoch or a blocked write, else None.

    `owned` holds the node's partitions, and `closed` those that accept no writes during a move.
    """
    if epoch is None:
        return None
    if isinstance(message, Mint | Merge | Fetch | Vote | Operate | Forget):
        partitions: Collection[int] = message.partitions
        if len(partitions) > 1:
            partitions = set(partitions)
        elif not closed and partitions and ring.epoch_of(message.partitions[0]) == epoch:
            return None  # nearly every request
    elif isinstance(message, Confirm | Reap | Range):
        return None if epoch == ring.epoch else OTHER_EPOCH
    else:
        partitions = (message.partition,)
        if not _is_partition(ring, message.partition):
            return None  # an invalid partition number, which repair/compare.py refuses
    if epoch == OWNERS and isinstance(message, Merge):
        if not owned.issuperset(partitions):
            return OTHER_EPOCH
    elif any(partition_epoch != epoch for partition_epoch in map(ring.epoch_of, partitions)):
        return OTHER_EPOCH
    writes = isinstance(message, Mint | Merge | Vote | Operate | Forget)
    if closed and writes and not closed.isdisjoint(partitions):
        return CLOSED
    return None


def _is_partition(ring: Ring, partition: Any) -> bool:
    return type(partition) is int and 0 <= partition < ring.partitions
