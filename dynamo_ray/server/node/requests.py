"""Validates and parses the requests that a storage node receives."""

from typing import Any, get_args

from dynamo_ray.core.lateness import MAX_KEYS
from dynamo_ray.core.messages.kinds import COPY, LIST, PEEK, SCAN
from dynamo_ray.core.messages.messages import Code, Fetch, Merge, Mint, Refused
from dynamo_ray.core.messages.ranges import Range
from dynamo_ray.core.messages.repair import (
    CommitTransfer,
    Compare,
    CompareSubtrees,
    Confirm,
    Copy,
    CopyWithin,
    Enumerate,
    Offer,
    Reap,
    RestoreFetch,
    RestoreMerge,
    Scan,
)
from dynamo_ray.core.messages.unions import BlockRequest, ExactRequest, FingerprintRequest
from dynamo_ray.core.messages.watches import Poll
from dynamo_ray.wire.keys import PEER

# Read-only repair requests. Clients may send them, because they can read all data anyway.
_READ_ONLY = (Compare.KIND, CompareSubtrees.KIND, Enumerate.KIND)
_UPKEEP = (Confirm.KIND, Reap.KIND, Offer.KIND, CommitTransfer.KIND)
BLOCK_KINDS = tuple(request.KIND for request in get_args(BlockRequest | FingerprintRequest))
_EXACT = tuple(request.KIND for request in get_args(ExactRequest))
_FOR_CLIENTS = (Mint.KIND, Merge.KIND, Fetch.KIND, Range.KIND, Poll.KIND)
NODE_KINDS = (*_FOR_CLIENTS, *_UPKEEP, *BLOCK_KINDS, *_EXACT, *_READ_ONLY)


def gives_way(connection: Any, kind: int) -> bool:
    """Return whether a request comes from a command that reads or writes whole partitions."""
    if connection.role == PEER:  # other nodes pace their requests themselves
        return kind in (RestoreFetch.KIND, RestoreMerge.KIND)
    return kind in (SCAN, COPY, LIST, PEEK, *_READ_ONLY)


def is_bulk(kind: int, fields: list[Any]) -> bool:
    """Return whether a member's request is a slice of bulk work, which small requests may pass."""
    if kind in (Mint.KIND, Merge.KIND, Fetch.KIND):
        return len(fields) > 2 and type(fields[2]) is list and len(fields[2]) > MAX_KEYS
    return kind == Range.KIND or kind in BLOCK_KINDS


def partition_to_sort(kind: int, fields: list[Any], partitions: int) -> int | None:
    """Return the partition whose ordinary keys a request reads in order, if it names one."""
    at = {SCAN: 0, COPY: 0, Enumerate.KIND: 2}.get(kind, len(fields))
    partition = fields[at] if at < len(fields) else None
    return partition if type(partition) is int and 0 <= partition < partitions else None


def check_envelope(connection: Any, kind: int, fields: list[Any]) -> Refused | None:
    """Return a refusal if the sender may not make this request or its header is bad, else None."""
    if connection.role != PEER and kind not in _READ_ONLY:
        return Refused(
            Code.FORBIDDEN,
            "storage nodes do not accept this request from clients; send it to a coordinator",
        )
    is_valid = len(fields) >= 2 and isinstance(fields[0], int) and type(fields[1]) is bytes
    if kind not in NODE_KINDS or not is_valid:
        return Refused(
            Code.BAD_REQUEST,
            f"the node does not support requests of kind {kind}, or the request is malformed;"
            " fix the program that sent it",
        )
    return None


def parse_listing(
    kind: int, fields: list[Any], partitions: int
) -> tuple[Copy | CopyWithin | Scan | Refused, bytes | None]:
    """Parse a request for a partition's keys. Return (request or error reply, ring version)."""
    prefix = b""
    if kind == COPY and len(fields) == 4:
        *fields, prefix = fields
        if fields[2] is None:  # a request to a stand-in has no epoch
            del fields[2]
    if kind == PEEK:  # it has keys in place of the start key
        keys = fields[1] if len(fields) == 3 else None
        are_keys = isinstance(keys, list | tuple) and all(type(x) is bytes and x for x in keys)
        fields = [fields[0], b"", fields[2]] if are_keys else []
    arguments: list[Any] = fields if len(fields) in (2, 3) else [None]
    partition, *rest = arguments
    is_valid = all(type(one) is bytes for one in (*rest, prefix))
    if type(partition) is not int or not 0 <= partition < partitions or not is_valid:
        text = (
            "the request to list a partition's keys is malformed: it needs a partition number"
            f" from 0 to {partitions - 1} and a start key"
        )
        return Refused(Code.BAD_REQUEST, text), None
    epoch = rest[1] if len(rest) > 1 else None
    if prefix:
        return CopyWithin(partition, rest[0], prefix), epoch
    return (Scan if kind == SCAN else Copy)(partition, rest[0]), epoch
