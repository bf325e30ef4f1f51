"""The checks of a node's requests that need none of its state."""

from dynamo_ray.core.messages.exact import FetchExact, Operate
from dynamo_ray.core.messages.messages import (
    Code,
    Fetch,
    Merge,
    Mint,
    Refused,
)
from dynamo_ray.core.messages.repair import (
    MergeBlock,
    RestoreFetch,
)
from dynamo_ray.core.messages.unions import (
    NodeRequest,
)
from dynamo_ray.core.replica.blocks import is_well_formed

EXPIRED = Refused(Code.EXPIRED, "the request arrived after its deadline and was not run; try again")
STALE_MINT = Refused(
    Code.EXPIRED, "the node refused the write because its deadline is missing or too far away"
)


def check_deadline(
    message: NodeRequest, expires_ms: int, now_ms: int, max_ms: int
) -> Refused | None:
    """Refuse a request that is late, or a mint that could be more than `max_ms` late."""
    if expires_ms and expires_ms < now_ms:
        return EXPIRED
    # A mint that is delayed for longer could resurrect a key whose tombstone was removed.
    if isinstance(message, Mint) and not 0 < expires_ms <= now_ms + max_ms:
        return STALE_MINT
    return None


def is_client_work(message: NodeRequest) -> bool:
    """Return whether a request is a client's read or write, to which background work gives way."""
    if isinstance(message, Merge):
        return not _is_block(message)
    is_read_or_write = isinstance(message, (Mint, Fetch, FetchExact, Operate))
    return is_read_or_write and not isinstance(message, RestoreFetch)


def is_corrupt_block(message: NodeRequest, partitions: int) -> bool:
    """Return whether a request is a block of keys, and malformed."""
    if not isinstance(message, Merge) or not _is_block(message):
        return False
    places = message.partitions
    if not is_well_formed(message.keys, message.states) or not isinstance(places, list | tuple):
        return True
    are_numbers = len(places) == len(message.keys) and set(map(type, places)) <= {int}
    return not (are_numbers and all(0 <= place < partitions for place in set(places)))


def _is_block(merge: Merge) -> bool:
    return merge.durable or isinstance(merge, MergeBlock)
