"""Decides which requests the read-only token allows. A kind that is not named here is refused."""

from collections.abc import Sequence
from typing import Any

from dynamo_ray.core.messages.encoding import BadMessageError, from_fields
from dynamo_ray.core.messages.exact import ClientExact, Kind
from dynamo_ray.core.messages.kinds import (
    ACTIVITY,
    COPY,
    HOLDINGS,
    LIST,
    NAME,
    PEEK,
    RELAY,
    SCAN,
    STATUS,
    USAGE,
    VIEW,
    WHERE,
)
from dynamo_ray.core.messages.messages import ClientGet, ClientTraced, Code, Refused
from dynamo_ray.core.messages.ranges import ClientRange
from dynamo_ray.core.messages.repair import Compare, CompareSubtrees, Enumerate
from dynamo_ray.core.messages.watches import ClientPoll

ONLY_READS = Refused(
    Code.FORBIDDEN,
    "the token is read-only, so nothing was changed; connect with the client token, which"
    " `dynamo-ray token` prints",
)
_READS = frozenset(
    {VIEW, STATUS, WHERE, SCAN, LIST, PEEK, HOLDINGS, NAME, RELAY, USAGE, ACTIVITY}
    | {ClientGet.KIND, ClientRange.KIND, ClientPoll.KIND}
    | {Compare.KIND, CompareSubtrees.KIND, Enumerate.KIND}
)


def only_reads(kind: int, fields: Sequence[Any]) -> bool:
    """Return whether a request, as it arrived from a client, is known to change nothing."""
    if kind == COPY:  # without a prefix it records a backup, which delays the removal of keys
        return len(fields) == 4
    body = fields[1:]  # after the deadline
    try:
        if kind == ClientTraced.KIND:
            traced: Any = from_fields(kind, body)
            kind, body = traced.kind, traced.fields
        if kind == ClientExact.KIND:
            exact: Any = from_fields(kind, body)
            return {*exact.kinds} <= {Kind.GET, Kind.INSPECT}
    except BadMessageError:
        return False
    return kind in _READS
